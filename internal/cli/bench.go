package cli

import (
	"context"
	"encoding/json"
	"errors"
	"os"

	"github.com/starling-kv/starling/bench/lab"
	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/node/api/schema"
)

type BenchCmd struct {
	Run     benchRunCmd                       `cmd:"" default:"withargs" help:"Put a cluster under load (the default)."`
	Compare labCmd[lab.Compare, *lab.Compare] `cmd:"" help:"Measure Starling beside the machine's limits and other stores."`

	Gray     labCmd[lab.Gray, *lab.Gray]         `cmd:"" help:"Measure what a node that is neither well nor gone does to requests."`
	Return   labCmd[lab.Return, *lab.Return]     `cmd:"" help:"Measure how a node that missed writes catches up, and what clients feel of it."`
	Change   labCmd[lab.Change, *lab.Change]     `cmd:"" help:"Measure what clients feel of a node that joins, and how long that takes."`
	Overload labCmd[lab.Overload, *lab.Overload] `cmd:"" help:"Measure what far more load than the cluster can take does to it."`
	Memory   labCmd[lab.Memory, *lab.Memory]     `cmd:"" help:"Measure the memory of one node that holds many small keys."`
	Growth   labCmd[lab.Growth, *lab.Growth]     `cmd:"" help:"Measure the processor time of a request as keys or nodes grow many."`
	TLS      labCmd[lab.TLS, *lab.TLS]           `cmd:"" name:"tls" help:"Measure what TLS costs, against a cluster without."`
	Types    labCmd[lab.Types, *lab.Types]       `cmd:"" help:"Measure requests on counters, sets and hashes beside those on plain values."`
	Whatif   labCmd[lab.WhatIf, *lab.WhatIf]     `cmd:"" help:"Compare the estimate of starling whatif with the stale reads that clients see."`

	Skeleton benchSkeletonCmd `cmd:"" hidden:"" help:"Run one node of the quorum skeleton."`
	Echo     benchEchoCmd     `cmd:"" hidden:"" help:"Run the echo server."`
}

// Help is the detail below the flags.
func (*BenchCmd) Help() string {
	return `Without a command it puts a cluster under load: see starling bench run --help.

Examples:
  starling bench --own 3 --workload mix
  starling bench compare --rounds 1 --seconds 2 --keys 100000`
}

// labCmd carries out a measurement of package lab, whose fields are its flags.
type labCmd[M any, P interface {
	*M
	Help() string
	Measure(ctx context.Context, p *lab.Program) (lab.Outcome, error)
}] struct {
	OutputFlags

	Measured M `embed:""`
}

// Help is the detail below the flags.
func (c *labCmd[M, P]) Help() string { return P(&c.Measured).Help() }

// Run measures and prints.
func (c *labCmd[M, P]) Run(ctx context.Context, env *Env) error {
	found, err := P(&c.Measured).Measure(ctx, newLabProgram(env))
	if found.Report == nil {
		return toUsageError(err)
	}
	return errors.Join(err, c.Print(env.Stdout, found.Report, func(p *Page) {
		for _, cells := range found.Table {
			p.AddRow(cells...)
		}
	}))
}

// toUsageError has an error of package lab about flags end with the exit code for that.
func toUsageError(err error) error {
	if wrong, ok := errors.AsType[lab.UsageError](err); ok {
		return Usagef("%w", wrong)
	}
	return err
}

// newLabProgram is this program as package lab uses it.
func newLabProgram(env *Env) *lab.Program {
	return &lab.Program{
		Serve: func(plan devcluster.Plan, settings map[string]string) lab.Args {
			dev := &devRunCmd{Set: settings}
			return func(h devcluster.Home, n devcluster.Node) []string { return dev.serveArgs(plan, h, n) }
		},
		Env: devEnvironment(os.Environ()),
		Ask: func(ctx context.Context, method, target string, into any) error {
			return StripErrorCode(CallJSONWithin(ctx, ChangeTimeout, method, target, into))
		},
		Replicas: func(ctx context.Context, endpoint string) (json.RawMessage, error) {
			var c schema.Cluster
			if err := GetJSON(ctx, endpoint+"/cluster", &c); err != nil {
				return nil, err
			}
			report, err := CompareReplicas(ctx, env, c.Layout, FindAdminEndpoints(ctx, c, IsMember))
			if err != nil {
				return nil, err
			}
			return json.Marshal(report)
		},
		Sayf: func(format string, args ...any) { Printf(env.Stderr, format+"\n", args...) },
		Count: func(what string, writes int64) (func(int), func()) {
			progress := NewProgress(env, what, "writes", int(writes))
			return progress.Add, progress.Close
		},
	}
}
