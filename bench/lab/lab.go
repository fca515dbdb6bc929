// Package lab has the measurements of starling bench. Each starts clusters of its own, puts
// them under one load after the other, and compares the figures with goals.
package lab

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/devcluster"
	"github.com/starling-kv/starling/internal/notify"
)

// Program is the binary that the lab is part of: it runs nodes, and asks them.
type Program struct {
	// Serve returns the command lines of nodes with the given settings of starling serve.
	Serve func(plan devcluster.Plan, settings map[string]string) Args
	Env   []string // of the nodes
	// Ask sends a request without a body to a node, and reads the JSON document that it
	// answers with.
	Ask func(ctx context.Context, method, target string, into any) error
	// Replicas compares all replicas of all keys, as starling status --replicas does.
	Replicas func(ctx context.Context, endpoint string) (json.RawMessage, error)
	// Sayf tells a person what goes on. Count shows how many of a number of writes are done:
	// done may be called by many goroutines at once, and end by one of them in the end.
	Sayf  func(format string, args ...any)
	Count func(what string, writes int64) (done func(more int), end func())
}

// Outcome is what a measurement has found: a report for programs, and a table for people.
type Outcome struct {
	Report any
	Table  Table
}

// Table has rows of cells. A line of text is a row of one cell.
type Table [][]any

func (t *Table) row(cells ...any) { *t = append(*t, cells) }

func (t *Table) linef(format string, args ...any) { t.row(fmt.Sprintf(format, args...)) }

// UsageError says what is wrong with the flags.
type UsageError struct{ error }

func usage(format string, args ...any) error { return UsageError{fmt.Errorf(format, args...)} }

// Args returns the command line of a node.
type Args func(devcluster.Home, devcluster.Node) []string

// Cluster is processes of this binary.
type Cluster struct {
	Nodes []devcluster.Status

	socket string
	stop   func() error
}

const (
	readyTimeout = time.Minute
	stopTimeout  = 10 * time.Second
)

// Start starts the nodes of a plan, and returns once all are ready. Without a dir, their data
// go when the cluster stops.
func (p *Program) Start(ctx context.Context, plan devcluster.Plan, dir string, args Args) (*Cluster, error) {
	if err := plan.Validate(); err != nil {
		return nil, usage("%w", err)
	}
	if err := devcluster.CheckPorts(ctx, plan.Layout()); err != nil {
		return nil, err
	}
	program, err := os.Executable()
	if err != nil {
		return nil, err
	}
	home, err := devcluster.OpenHome(dir, plan)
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
			Nodes: plan.Layout(), Home: home, Program: program, Env: p.Env,
			Args: func(n devcluster.Node) []string { return args(home, n) },
			Report: func(devcluster.Event) { // the first one says that all are ready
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
		c.Nodes, err = c.order(ctx, devcluster.OpStatus, "")
	case err = <-ended:
		ended <- nil
		err = errors.Join(err, ctx.Err())
	}
	if err != nil {
		return nil, errors.Join(err, c.stop())
	}
	return c, nil
}

// Stop ends all processes and waits for them. It may be called more than once.
func (c *Cluster) Stop() error { return c.stop() }

// PIDs returns the processes of the nodes.
func (c *Cluster) PIDs() []int {
	pids := make([]int, len(c.Nodes))
	for i, n := range c.Nodes {
		pids[i] = n.PID
	}
	return pids
}

// Endpoints returns where the nodes take clients.
func (c *Cluster) Endpoints() []string {
	all := make([]string, len(c.Nodes))
	for i, n := range c.Nodes {
		all[i] = n.Client
	}
	return all
}

// order asks the supervisor of the nodes for something, and waits until it is done.
func (c *Cluster) order(ctx context.Context, op devcluster.Op, node string) ([]devcluster.Status, error) {
	return devcluster.Ask(ctx, c.socket, op, node)
}

// Fill carries a preload out, and shows how far it is.
func (p *Program) Fill(ctx context.Context, what string, fill bench.Preload) error {
	done, end := p.Count(what, fill.Total())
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
