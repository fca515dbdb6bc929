package linkcmd

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/link/setup"
)

type statusCmd struct {
	commonFlags

	Wait time.Duration `placeholder:"DURATION" help:"Wait up to this long until all earlier writes have crossed the links."`
}

// Help returns the long description that --help prints for the command.
func (*statusCmd) Help() string {
	return `Shows both directions of each link. The lag is the age of the oldest change that may be unsent.
SENT counts records since a start or resync. The JSON output has the figures of each node.
The exit code is 1 if a rollback or a clone has stopped a link, or if --wait runs out of time.

Examples:
  starling link status
  starling link status --wait 10m
  starling link status --output json`
}

// Run prints the status of all links.
func (c *statusCmd) Run(ctx context.Context, env *base.Env) error {
	for began, report := time.Now(), base.NewWaitReporter(env); ; {
		var list setup.LinkList
		age := time.Since(began)
		if err := c.callJSON(ctx, http.MethodGet, "/v1/links?peers=true", &list); err != nil {
			return err
		}
		mayPass, problem := c.findProblem(list, age)
		if !mayPass || age >= c.Wait {
			return cmp.Or(c.Print(env.Stdout, list, func(p *base.Page) { printLinks(p, list) }), problem)
		}
		report(problem.Error())
		if err := deadline.Sleep(ctx, setup.PollInterval); err != nil {
			return err
		}
	}
}

// findProblem returns why the command would fail after it has waited for age, and whether a longer wait can help.
func (c *statusCmd) findProblem(list setup.LinkList, age time.Duration) (mayPass bool, problem error) {
	for _, l := range list.Links {
		if l.CheckRollback() != nil {
			return false, fmt.Errorf("a rollback or a clone has stopped the link of %s to %s", l.Bucket, l.Peer)
		}
		if c.Wait != 0 && !l.HasDelivered(age) {
			problem = fmt.Errorf("the link of %s to %s may have unsent writes", l.Bucket, l.Peer)
		}
	}
	return problem != nil, problem
}

func printLinks(p *base.Page, list setup.LinkList) {
	if len(list.Links) == 0 {
		p.Linef("No bucket is linked. To join a bucket of another cluster: starling link add")
	} else {
		p.AddRow("BUCKET", "PEER", "DIRECTION", "STATE", "LAG", "SENT")
	}
	for _, l := range list.Links {
		if l.Reason != "" {
			p.AddRow(l.Bucket, l.Peer, "both", l.State, "-", "-")
			continue
		}
		addDirection(p, l, "outgoing", &l.Outgoing)
		addDirection(p, l, "incoming", l.Incoming)
	}
	for _, l := range list.Links {
		printReasons(p, l)
	}
	for _, r := range list.Removed {
		where := "this cluster"
		if r.ByPeer {
			where = "the peer"
		}
		p.Linef("%s to %s: removed on %s UTC by a command in %s", r.Bucket, r.Peer, r.Time.Format(time.DateTime), where)
	}
}

func addDirection(p *base.Page, l setup.LinkStatus, direction string, s *setup.LinkProgress) {
	if s == nil {
		p.AddRow(l.Bucket, l.Peer, direction, "unknown", "-", "-")
		return
	}
	state := "active"
	if s.Behind > 0 && s.Partitions > 0 {
		state = fmt.Sprintf("copying (%d%%)", 100*(s.Partitions-s.Behind)/s.Partitions)
	}
	switch {
	case isBlocked(s):
		state = "blocked (" + base.Printable(s.Obstacle) + ")"
	case s.Obstacle == setup.ObstacleNodeDown:
		state += ", a node is down"
	case s.Obstacle != "":
		state = s.Obstacle
	}
	p.AddRow(l.Bucket, l.Peer, direction, state, time.Duration(s.LagSeconds*float64(time.Second)).Round(100*time.Millisecond), s.Sent)
}

func isBlocked(s *setup.LinkProgress) bool {
	return s != nil && !slices.Contains([]string{"", setup.ObstacleNodeDown, string(link.ObstacleStarting)}, s.Obstacle)
}

// printReasons prints one line for each obstacle, with the reason of the first node that has it.
func printReasons(p *base.Page, l setup.LinkStatus) {
	if l.Reason != "" {
		p.Linef("%s to %s: %s", l.Bucket, l.Peer, l.Reason)
	}
	nodes := make(map[string][]string)
	for _, n := range l.Nodes {
		nodes[n.Obstacle] = append(nodes[n.Obstacle], n.Node)
	}
	for _, n := range l.Nodes {
		if names := nodes[n.Obstacle]; n.Obstacle != "" && names[0] == n.Node {
			p.Linef("%s to %s, on %s: %s", l.Bucket, l.Peer, strings.Join(names, ", "), n.Reason)
		}
	}
	if isBlocked(l.Incoming) {
		p.Linef("%s from %s: run starling link status in the peer for the reason", l.Bucket, l.Peer)
	}
}
