package admincmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/node/api/schema"
)

// CompactCmd implements starling compact.
type CompactCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Node  string `placeholder:"NAME" help:"Compact only this node."`
	Force bool   `help:"Erase all deleted and overwritten data from the files, however little that is."`
}

// Help returns the long description that --help prints for the command.
func (*CompactCmd) Help() string {
	return `Compacts one node at a time, while it keeps serving requests. If you interrupt the command, the
current node finishes its compaction. Nodes also compact on their own when they have few writes.
Without --force, a node is skipped if less than 1% or 1 MiB of its data is obsolete.

Examples:
  starling compact
  starling compact --node n2 --force`
}

// compactResult is the JSON output for one node.
type compactResult struct {
	schema.Compaction

	Node string `json:"node"`
}

// Run compacts the selected nodes. It reports those that fail, and continues with the others.
func (c *CompactCmd) Run(ctx context.Context, env *base.Env) error {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	if n, ok := base.FindNode(cluster.Nodes, c.Node); c.Node != "" && (!ok || !n.Member) {
		return base.Usagef("no member is named %s: see starling status", c.Node)
	}
	results := []compactResult{}
	var failed error
	isChosen := func(n schema.Node) bool { return n.Member && (c.Node == "" || c.Node == n.Name) }
	for _, o := range base.FindAdminEndpoints(ctx, cluster, isChosen) {
		state, err := c.compactNode(ctx, env, o)
		if err != nil {
			state.Error = err.Error()
		}
		if state.Error != "" && failed == nil {
			failed = fmt.Errorf("compaction of %s: %s", o.Name, state.Error)
		}
		results = append(results, compactResult{state, o.Name})
	}
	return cmp.Or(c.Print(env.Stdout, results, func(p *base.Page) { printCompactions(p, results) }), failed)
}

func printCompactions(p *base.Page, results []compactResult) {
	p.AddRow("NODE", "BEFORE", "AFTER", "FREED", "RESULT")
	for _, r := range results {
		if r.Error != "" && r.After == 0 {
			p.AddRow(r.Node, "-", "-", "-", r.Error)
			continue
		}
		result := "done"
		if r.Skipped {
			result = "skipped: little data is obsolete (use --force to erase it)"
		}
		p.AddRow(r.Node, humanize.IBytes(r.Before), humanize.IBytes(r.After), humanize.IBytes(r.Before-min(r.Before, r.After)),
			cmp.Or(r.Error, result))
	}
}

// compactNode starts a full compaction on one node, and waits for it to end.
func (c *CompactCmd) compactNode(ctx context.Context, env *base.Env, o base.AdminEndpoint) (state schema.Compaction, err error) {
	if o.Err != nil {
		return state, o.Err
	}
	target := o.URL + "/compact"
	if c.Force {
		target += "?force=true"
	}
	err = base.CallJSON(ctx, http.MethodPost, target, &state)
	before, report := state.Before, base.NewWaitReporter(env)
	for err == nil && state.Running {
		report("compacting " + o.Name)
		if err = deadline.Sleep(ctx, repairPoll); err == nil {
			err = base.GetJSON(ctx, o.URL+"/compact", &state)
		}
	}
	if err == nil && state.Before != before {
		err = errors.New("the node restarted during the compaction: run the command again")
	}
	return state, err
}
