// Package lab implements the experiments of starling bench. Each experiment starts its own clusters, runs a
// sequence of loads on them, and compares the results with targets. It stops the clusters and removes their
// data when it ends.
//
// The exported fields of the experiment types are command-line flags.
package lab

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// Program gives the experiments access to the starling binary: its command lines, its client and its progress
// output.
type Program struct {
	// Serve returns a function that builds each node's "starling serve" command line, with the given
	// settings.
	Serve func(plan devcluster.Plan, settings map[string]string) Args
	Env   []string // environment of the node processes
	// Binary is the program that the nodes run. The default is this program.
	Binary string
	// Request sends a request without a body to a node, and decodes the JSON response.
	Request func(ctx context.Context, method, target string, into any) error
	// Replicas compares all replicas of all keys, as starling status --replicas does.
	Replicas func(ctx context.Context, endpoint string) (json.RawMessage, error)
	// Logf prints a progress message.
	Logf func(format string, args ...any)
	// Progress shows a progress display for the given number of writes. Call done(n) after n more writes,
	// from any goroutine. Call end() to close the display.
	Progress func(what string, writes int64) (done func(more int), end func())
}

// Outcome is the result of an experiment, as a report for JSON output and as a table.
type Outcome struct {
	Report any
	Table  Table
}

// Table is a list of rows of cells. A line of text is a row with one cell.
type Table [][]any

func (t *Table) addRow(cells ...any) { *t = append(*t, cells) }

func (t *Table) addLinef(format string, args ...any) { t.addRow(fmt.Sprintf(format, args...)) }

// UsageError is an error in the flags.
type UsageError struct{ error }

func usageErrorf(format string, args ...any) error { return UsageError{fmt.Errorf(format, args...)} }

// Args returns the command line of a node.
type Args func(devcluster.Workspace, devcluster.Node) []string

// Cluster is a group of node processes.
type Cluster struct {
	Nodes []devcontrol.Status

	socket string
	stop   func() error
}

const (
	readyTimeout = time.Minute
	stopTimeout  = 10 * time.Second
)

// Start starts the nodes of a plan, and returns once all are ready. If dir is empty, their data is removed
// when the cluster stops.
func (p *Program) Start(ctx context.Context, plan devcluster.Plan, dir string, args Args) (*Cluster, error) {
	if err := plan.Validate(); err != nil {
		return nil, usageErrorf("%w", err)
	}
	if err := devcluster.CheckPorts(ctx, plan.AllNodes()); err != nil {
		return nil, err
	}
	program, err := os.Executable()
	if err != nil {
		return nil, err
	}
	home, err := devcluster.OpenWorkspace(dir, plan)
	if err != nil {
		return nil, err
	}
	c := &Cluster{socket: devcluster.SocketPath(plan.PortBase)}
	control, err := devcluster.Listen(ctx, c.socket)
	if err != nil {
		return nil, errors.Join(err, home.Close())
	}
	running, cancel := context.WithCancel(ctx)
	ready, ended := make(chan struct{}, 1), make(chan error, 1)
	go func() {
		err := devcluster.Run(running, devcluster.Config{
			Nodes: plan.AllNodes(), Workspace: home, Program: cmp.Or(p.Binary, program), Env: p.Env,
			Args: func(n devcluster.Node) []string { return args(home, n) },
			Report: func(devcluster.Event) { // the first event means that all nodes are ready
				notify.Set(ready)
			},
			ReadyTimeout: readyTimeout, StopTimeout: stopTimeout,
		}, control)
		ended <- errors.Join(err, home.Close())
	}()
	c.stop = sync.OnceValue(func() error {
		cancel()
		return <-ended
	})
	select {
	case <-ready:
		c.Nodes, err = c.sendOp(ctx, devcontrol.OpStatus, "")
	case err = <-ended:
		ended <- nil
		err = errors.Join(err, ctx.Err())
	}
	if err != nil {
		return nil, errors.Join(err, c.stop())
	}
	return c, nil
}

// Stop stops all processes and waits for them to exit. It may be called more than once.
func (c *Cluster) Stop() error { return c.stop() }

// PIDs returns the process IDs of the nodes.
func (c *Cluster) PIDs() []int {
	pids := make([]int, len(c.Nodes))
	for i, n := range c.Nodes {
		pids[i] = n.PID
	}
	return pids
}

// Endpoints returns the client URLs of the nodes.
func (c *Cluster) Endpoints() []string {
	all := make([]string, len(c.Nodes))
	for i, n := range c.Nodes {
		all[i] = n.Client
	}
	return all
}

// sendOp sends a command to the supervisor of the nodes, and waits until it is done.
func (c *Cluster) sendOp(ctx context.Context, op devcontrol.Op, node string) ([]devcontrol.Status, error) {
	return devcontrol.Send(ctx, c.socket, op, node)
}

// Fill writes the initial keys of a store and shows the progress.
func (p *Program) Fill(ctx context.Context, what string, fill bench.Preload) error {
	done, end := p.Progress(what, fill.Total())
	defer end()
	if also := fill.Report; also != nil {
		fill.Report = func(more int) {
			done(more)
			also(more)
		}
	} else {
		fill.Report = done
	}
	return fill.Run(ctx)
}
