package linkcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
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
With --wait, it is also 1 if a link is paused, or if there is none.

Examples:
  starling link status
  starling link status --wait 10m
  starling link status --output json`
}

// Run prints the status of all links.
func (c *statusCmd) Run(ctx context.Context, env *base.Env) error {
	wait := linkWait{isEnabled: c.Wait != 0, roundBegan: time.Now()}
	for began, report := time.Now(), base.NewWaitReporter(env); ; {
		var list setup.LinkList
		requested := time.Now()
		if err := c.callJSON(ctx, http.MethodGet, "/v1/links?peers=true", &list); err != nil {
			return err
		}
		mayPass, problem := wait.findProblem(list, requested)
		if !mayPass || requested.Sub(began) >= c.Wait {
			return cmp.Or(c.Print(env.Stdout, list, func(p *base.Page) { printLinks(p, list) }), problem)
		}
		report("waiting for earlier writes to cross the links")
		if err := deadline.Sleep(ctx, setup.PollInterval); err != nil {
			return err
		}
	}
}

// linkWait holds the progress of --wait. Each round ends when all changes from before it have been delivered.
type linkWait struct {
	isEnabled  bool
	seen       []setup.LinkStatus // the previous response
	rounds     int
	roundBegan time.Time
}

// findProblem returns why the command would fail with a list that it requested at the given time, and whether waiting can help.
func (w *linkWait) findProblem(list setup.LinkList, requested time.Time) (mayPass bool, problem error) {
	for _, l := range w.seen {
		if !slices.ContainsFunc(list.Links, func(o setup.LinkStatus) bool { return o.ID == l.ID }) {
			return false, fmt.Errorf("the link of %s to %s was removed, and may have left writes unsent", l.Bucket, l.Peer)
		}
	}
	if w.seen = list.Links; w.isEnabled && len(list.Links) == 0 {
		return false, errors.New("there is no link to wait for: check --endpoint, or run starling link add")
	}
	wanted := setup.WaitRounds
	for i, l := range list.Links {
		if err := w.checkStopped(l); err != nil {
			return false, err
		}
		if !l.HasDelivered(requested.Sub(w.roundBegan)) {
			problem = fmt.Errorf("the link of %s to %s may have unsent writes", l.Bucket, l.Peer)
		}
		if i > 0 && list.Links[i-1].Bucket == l.Bucket { // this cluster must also pass one peer's writes on to the other
			wanted = setup.WaitRounds + 1
		}
	}
	if problem == nil {
		w.rounds, w.roundBegan = w.rounds+1, time.Now()
	}
	if !w.isEnabled || w.rounds >= wanted {
		return false, nil
	}
	return true, cmp.Or(problem, errors.New("the links may have unsent writes"))
}

// checkStopped returns an error for the obstacles that only an operator can clear.
func (w *linkWait) checkStopped(l setup.LinkStatus) error {
	isPaused := func(p *setup.LinkProgress) bool { return p != nil && p.Obstacle == string(link.ObstaclePaused) }
	switch {
	case l.CheckRollback() != nil:
		return fmt.Errorf("a rollback, a clone or the loss of most members has stopped the link of %s to %s", l.Bucket, l.Peer)
	case w.isEnabled && (isPaused(&l.Outgoing) || isPaused(l.Incoming)):
		return fmt.Errorf("the link of %s to %s is paused, and may have unsent writes", l.Bucket, l.Peer)
	}
	return nil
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
	if s.Uncopied > 0 && s.Assigned > 0 {
		state = fmt.Sprintf("copying (%d%%)", 100*(s.Assigned-s.Uncopied)/s.Assigned)
	} else if s.Behind > 0 {
		state = "catching up"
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
