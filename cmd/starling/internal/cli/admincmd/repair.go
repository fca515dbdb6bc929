package admincmd

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// RepairCmd implements starling repair.
type RepairCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Bucket    string `placeholder:"NAME" help:"Repair only the keys in this bucket."`
	Partition *int   `placeholder:"NUMBER" help:"Repair only this partition."`
	Node      string `placeholder:"NAME" help:"Repair only the partitions that this node stores."`
}

// Help returns the long description that --help prints for the command.
func (*RepairCmd) Help() string {
	return `Nodes compare and repair their replicas continuously (anti-entropy). This command starts a
round now and waits for it to finish. Without --node, every member compares its partitions
with all their other replicas. Members that are down are skipped, and the command then fails,
because their replicas were not compared.

Examples:
  starling repair
  starling repair --bucket carts
  starling repair --partition 17 --node n2`
}

// repairResult is the JSON output for the repair on one node.
type repairResult struct {
	schema.RepairRun

	Node string `json:"node"`
}

// repairPoll is the interval between two progress checks of a repair.
const repairPoll = 200 * time.Millisecond

// Run starts anti-entropy on one node at a time, because concurrent runs would compare the same replicas. It
// reports the nodes that do not respond, and continues with the others.
func (c *RepairCmd) Run(ctx context.Context, env *base.Env) error {
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	if err := c.validate(cluster); err != nil {
		return err
	}
	var outcomes []repairResult
	var failed error
	anyResponded := false
	isSelected := func(n schema.Node) bool { return n.Member && (c.Node == "" || c.Node == n.Name) }
	for _, o := range base.FindAdminEndpoints(ctx, cluster, isSelected) {
		run, err := c.repairNode(ctx, env, o)
		anyResponded = anyResponded || base.ExitCode(err) != base.ExitNoResponse
		if err != nil {
			run.Error = err.Error()
		}
		if err != nil && failed == nil {
			failed = fmt.Errorf("repair at %s: %w", o.Name, err)
		}
		outcomes = append(outcomes, repairResult{run, o.Name})
	}
	if err := c.Print(env.Stdout, outcomes, func(p *base.Page) { printRepairResults(p, outcomes) }); err != nil {
		return err
	}
	if anyResponded && len(outcomes) > 1 {
		failed = base.PartialFailure(failed)
	}
	if failed == nil && slices.ContainsFunc(outcomes, func(r repairResult) bool { return r.Error != "" }) {
		return errors.New("some replicas could not be compared: each node's result gives the cause; repair again to continue")
	}
	return failed
}

// validate rejects an invalid bucket name or an unknown node.
func (c *RepairCmd) validate(cluster schema.Cluster) error {
	if cluster.Layout == nil {
		return errors.New("the cluster has no layout yet, so there are no replicas to compare")
	}
	if last := len(cluster.Layout.Partitions) - 1; c.Partition != nil && (*c.Partition < 0 || *c.Partition > last) {
		return base.Usagef("there is no partition %d: use 0 to %d; starling status --key shows a key's partition", *c.Partition, last)
	}
	if err := (kv.Key{Bucket: c.Bucket, Name: "any"}).Validate(); c.Bucket != "" && err != nil {
		return base.Usagef("%w", err)
	}
	if n, ok := base.FindNode(cluster.Nodes, c.Node); c.Node != "" && (!ok || !n.Member) {
		return base.Usagef("no member is named %s: see starling status", c.Node)
	}
	return nil
}

// encodeQuery encodes the selected bucket and partition as the query of /repair.
func (c *RepairCmd) encodeQuery() string {
	q := url.Values{}
	if c.Bucket != "" {
		q.Set("bucket", c.Bucket)
	}
	if c.Partition != nil {
		q.Set("partition", strconv.Itoa(*c.Partition))
	}
	return q.Encode()
}

// repairNode starts anti-entropy on one node, and shows its progress until it ends.
func (c *RepairCmd) repairNode(ctx context.Context, env *base.Env, o base.AdminEndpoint) (schema.RepairRun, error) {
	if o.Err != nil {
		return schema.RepairRun{}, o.Err
	}
	var state schema.RepairState
	if err := base.CallJSON(ctx, http.MethodPost, o.URL+"/repair?"+c.encodeQuery(), &state); err != nil {
		return schema.RepairRun{}, err
	}
	var progress *base.Progress
	defer func() {
		if progress != nil {
			progress.Close()
		}
	}()
	for done := 0; ; {
		switch {
		case state.Run == nil:
			return schema.RepairRun{}, errors.New("the node restarted during the repair: run the command again")
		case progress == nil && state.Run.Total > 0:
			progress = base.NewProgress(env, "repair "+o.Name, "comparisons", state.Run.Total)
		}
		for ; progress != nil && done < state.Run.Done; done++ {
			progress.AddOne(0)
		}
		if state.Run.Ended {
			return *state.Run, nil
		}
		if err := deadline.Sleep(ctx, repairPoll); err != nil {
			return schema.RepairRun{}, err
		}
		state = schema.RepairState{}
		if err := base.GetJSON(ctx, o.URL+"/repairs", &state); err != nil {
			return schema.RepairRun{}, err
		}
	}
}

func printRepairResults(p *base.Page, outcomes []repairResult) {
	p.AddRow("NODE", "COMPARISONS", "KEYS DIFFERENT", "HEALED", "EXCHANGED", "RESULT")
	for _, r := range outcomes {
		result := "done"
		if r.Error != "" {
			result = r.Error
		}
		p.AddRow(r.Node, fmt.Sprintf("%d of %d", r.Done, r.Total), r.Keys, r.Healed, humanize.IBytes(r.Bytes), result)
	}
}
