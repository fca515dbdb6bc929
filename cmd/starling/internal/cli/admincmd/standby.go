package admincmd

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"syscall"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/standby"
)

// StandbyCmd implements starling standby.
type StandbyCmd struct {
	Status  standbyStatusCmd  `cmd:"" help:"Show each node's restore point, and what blocks it."`
	Promote standbyPromoteCmd `cmd:"" help:"Turn the standby into a cluster that serves clients."`
}

// Help returns the long description that --help prints for the command.
func (*StandbyCmd) Help() string {
	return `A standby is a set of nodes that were started with serve --standby. It copies another cluster
from that cluster's continuous backup. See docs/standby.md.

Examples:
  starling standby status
  starling standby promote --secret-file /etc/starling/secret`
}

// fetchStandby returns the status from the first endpoint that has one, and that endpoint.
func fetchStandby(ctx context.Context, flags base.ClusterFlags) (status standby.Status, endpoint string, failed error) {
	for _, seed := range flags.SeedURLs(ctx) {
		err := base.GetJSON(ctx, seed+"/v1"+standby.StatusPath, &status)
		if err == nil {
			return status, seed, nil
		}
		if refusal, ok := errors.AsType[*kv.Error](err); ok && refusal.Code == schema.CodeNoRoute {
			err = fmt.Errorf("the node at %s is not a standby: name one with --endpoint", seed)
		}
		if failed == nil || errors.Is(failed, syscall.ECONNREFUSED) {
			failed = err
		}
	}
	return status, "", failed
}

// detectStandby reports whether a request has failed because the endpoint is a standby.
func detectStandby(ctx context.Context, flags base.ClusterFlags, failure error) (status standby.Status, isStandby bool) {
	if refusal, ok := errors.AsType[*kv.Error](failure); !ok || refusal.Code != kv.CodeNotReady {
		return status, false
	}
	status, _, err := fetchStandby(ctx, flags)
	return status, err == nil && status.IsStandby
}

func printStandby(p *base.Page, status standby.Status) {
	if point := status.Promoted; point != nil {
		p.Linef("promoted from %s, with every write before %s", status.Repository, point.Oldest.UTC().Format(time.RFC3339))
	}
	for _, f := range status.Examine() {
		p.Linef("%s", f)
	}
}

type standbyStatusCmd struct {
	base.ClusterFlags
	base.OutputFlags
}

// Help returns the long description that --help prints for the command.
func (*standbyStatusCmd) Help() string {
	return `After a promotion, shows its restore point and the nodes that have not finished it.

Examples:
  starling standby status --endpoint 192.0.2.11:8701`
}

// Run prints the state of all nodes.
func (c *standbyStatusCmd) Run(ctx context.Context, env *base.Env) error {
	status, _, err := fetchStandby(ctx, c.ClusterFlags)
	if err != nil {
		return err
	}
	return c.Print(env.Stdout, status, func(p *base.Page) { printStandby(p, status) })
}

type standbyPromoteCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Yes   bool          `short:"y" help:"Do not ask for confirmation."`
	Force bool          `help:"Promote even if the primary is running, the repository fails, or the restore point is incomplete."`
	Wait  time.Duration `default:"2m" help:"How long to wait until the cluster is ready; 0 does not wait."`
}

// Help returns the long description that --help prints for the command.
func (*standbyPromoteCmd) Help() string {
	return `Stop the primary's clients and its backup first, because later writes are lost. A promotion
needs a majority of the nodes, and the standby's secret or an admin token. It cannot be undone,
and is safe to repeat.

Examples:
  starling standby promote --secret-file /etc/starling/secret`
}

// Run promotes the standby, and waits until it serves clients.
func (c *standbyPromoteCmd) Run(ctx context.Context, env *base.Env) error {
	status, endpoint, err := fetchStandby(ctx, c.ClusterFlags)
	if err != nil {
		return err
	}
	if status.Promoted == nil {
		if status.Promoted, err = c.requestPromotion(ctx, env, status, endpoint); err != nil {
			return err
		}
	}
	if p := status.Promoted; p.AuthRequired && !p.HasTokens {
		base.Printf(env.Stderr, "warning: %s: run starling token create, or starling access open\n", standby.TokensMissing)
	} else if !p.AuthRequired {
		base.Printf(env.Stderr, "note: other machines need a token, unless the nodes have access=open or you run starling access open\n")
	}
	if c.Wait > 0 {
		err = c.awaitCluster(ctx, env, endpoint, &status)
	}
	return errors.Join(c.Print(env.Stdout, status, func(p *base.Page) { printStandby(p, status) }), err)
}

func (c *standbyPromoteCmd) requestPromotion(
	ctx context.Context, env *base.Env, status standby.Status, endpoint string,
) (point *standby.Point, err error) {
	if !c.Yes {
		_ = base.PrintPage(env.Stderr, func(p *base.Page) { printStandby(p, status) }) // the question matters more
	}
	for _, text := range status.ExplainLinks() {
		base.Printf(env.Stderr, "warning: %s\n", text)
	}
	if err := base.RequireConfirmation(env, c.Yes, "Promote this standby, which then never follows the primary again?"); err != nil {
		return nil, err
	}
	target := endpoint + "/v1" + standby.PromotePath + "?force=" + strconv.FormatBool(c.Force)
	point = new(standby.Point)
	err = base.CallJSONWithin(ctx, standby.PromoteTimeout+base.RequestTimeout, http.MethodPost, target, point)
	if refusal, ok := errors.AsType[*kv.Error](err); ok && refusal.Code == kv.CodeQuorumUnreached {
		return nil, base.WithExitCode(base.ExitUnknown, standby.ErrUnknown)
	}
	if base.ExitCode(err) == base.ExitNoResponse {
		return nil, fmt.Errorf("%w: the promotion may still complete: run the command again", err)
	}
	return point, base.StripErrorCode(err)
}

const promotionPoll = 200 * time.Millisecond

// awaitCluster waits until the endpoint is ready, and so is every node that it has reached, and those nodes serve all data.
func (c *standbyPromoteCmd) awaitCluster(ctx context.Context, env *base.Env, endpoint string, status *standby.Status) error {
	ctx, cancel := context.WithTimeout(ctx, c.Wait)
	defer cancel()
	pending, hasWarned := make(pendingNodes), false
	pending.noteStates(status.Nodes)
	for deadline.Sleep(ctx, promotionPoll) == nil {
		body, notReady := base.OpenStream(ctx, endpoint+"/readyz")
		if notReady == nil {
			_ = body.Close() // only the status matters
		}
		var latest standby.Status
		if base.GetJSON(ctx, endpoint+"/v1"+standby.StatusPath, &latest) != nil {
			continue
		}
		pending.noteStates(latest.Nodes)
		status.Nodes, status.Unserved = latest.Nodes, latest.Unserved
		switch {
		case notReady != nil || len(pending) > 0:
		case status.Unserved == "":
			return nil
		case !hasWarned:
			base.Printf(env.Stderr, "promoted, but waiting because %s\n", status.Unserved)
			hasWarned = true
		}
	}
	if len(pending) == 0 && status.Unserved != "" {
		return fmt.Errorf("the standby is promoted, but %s", status.Unserved)
	}
	return errors.New("the promotion is decided, but some nodes are not ready yet: see starling standby status and starling doctor")
}

// pendingNodes holds the names of the nodes that have not finished a promotion.
type pendingNodes map[string]bool

// noteStates keeps a node that has become unreachable, because each node restarts during its promotion.
func (p pendingNodes) noteStates(nodes []standby.NodeStatus) {
	for _, n := range nodes {
		if n.State == standby.StatePromoted || n.State == standby.StateOrdinary {
			delete(p, n.Name)
		} else if n.State != standby.StateUnreachable {
			p[n.Name] = true
		}
	}
}
