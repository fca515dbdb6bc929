package labcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"time"

	"golang.org/x/term"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
)

// TourCmd implements starling tour.
type TourCmd struct {
	NoPause  bool `help:"Do not wait for a key between the steps."`
	PortBase int  `placeholder:"PORT" help:"Base of the port numbers, as in starling dev. Default: free ports."`
}

// Help returns the long description that --help prints for the command.
func (*TourCmd) Help() string {
	return `Starts a five-node cluster of its own, and runs one experiment each for gossip, the ring,
quorums, hedging, hinted handoff, read repair, Merkle trees and version vectors. A last one links
two clusters. It prints each command and its real output, and fails if a mechanism does not act.
In a terminal, it waits for a key between the steps. The clusters and their data are removed at
the end, and on Ctrl-C.

Examples:
  starling tour
  starling tour --no-pause`
}

const (
	tourNodes       = 5
	tourLinkedNodes = 3 // in each of two clusters
	tourLatency     = 80 * time.Millisecond
	// tourExchangeEvery saves the wait of up to half a minute for anti-entropy.
	tourExchangeEvery = "3s"
	// tourPatience limits each command, and each wait for a condition. Only a failing tour waits that long.
	tourPatience = time.Minute
	tourPoll     = 250 * time.Millisecond
)

// Run runs all experiments.
func (c *TourCmd) Run(ctx context.Context, env *base.Env) error {
	program, err := os.Executable()
	if err != nil {
		return err
	}
	t := newTour(ctx, env.Stdout, func(ctx context.Context, args []string) ([]byte, error) { return runProgram(ctx, program, args) })
	defer t.close()
	if !c.NoPause && asTerminal(env.Stdout) != nil {
		t.keyboard = asTerminal(env.Stdin)
	}
	base.Printf(t.out, "This tour runs real commands on a cluster of its own. You can type them in another terminal too.\n")
	if command := commandFor(program); command != "starling" {
		base.Printf(t.out, "Where it prints starling, type %s.\n", command)
	}
	start := func(clusters int) tourCluster { return t.startClusters(clusters, c.PortBase) } //nolint:contextcheck // t carries the context
	err = t.runExperiments(start, experiments)                                               //nolint:contextcheck // t carries the context
	t.close()
	if err != nil && (ctx.Err() != nil || errors.Is(err, context.Canceled)) {
		return errors.New("the tour was stopped, and its cluster is removed")
	}
	return err
}

// A tour runs commands and checks their output. The first failure cancels ctx with its cause, after which all methods do
// nothing. An experiment can therefore be written as a plain sequence of steps.
type tour struct {
	ctx      context.Context
	fail     context.CancelCauseFunc
	out      io.Writer
	keyboard *os.File // nil if the tour does not pause
	execute  func(ctx context.Context, args []string) ([]byte, error)
	clusters sync.WaitGroup
	stop     func() // stops the current clusters without ending the tour
	unread   bool   // a command was printed since the last pause
}

func newTour(ctx context.Context, out io.Writer, execute func(context.Context, []string) ([]byte, error)) *tour {
	t := &tour{out: out, execute: execute, stop: func() {}}
	t.ctx, t.fail = context.WithCancelCause(ctx)
	return t
}

// close stops the tour's clusters, and waits until their files are removed.
func (t *tour) close() {
	t.fail(nil)
	t.clusters.Wait()
}

func (t *tour) runExperiments(start func(clusters int) tourCluster, list []experiment) error {
	running := list[0].clusters
	c := start(running)
	for i, e := range list {
		if t.sayf("== %d of %d: %s ==", i+1, len(list), e.title); t.ctx.Err() != nil {
			break
		}
		if e.clusters != running {
			t.sayf("This experiment needs %d clusters, which replace the running one.", e.clusters)
			c, running = start(e.clusters), e.clusters
		}
		t.awaitHealthy(c)
		if e.run(t, c); t.ctx.Err() != nil {
			return fmt.Errorf("the experiment %q failed: %w", e.title, context.Cause(t.ctx))
		}
	}
	t.sayf("All %d mechanisms acted. To go on with a cluster of your own, run starling dev --load.", len(list))
	return context.Cause(t.ctx)
}

// startClusters replaces the running clusters, on free ports if portBase is 0. The supervisor runs in this process, so no node
// outlives the tour, even after SIGKILL.
func (t *tour) startClusters(count, portBase int) tourCluster {
	t.stop()
	t.clusters.Wait()
	dev := &devRunCmd{Clusters: 1, Nodes: tourNodes, Set: map[string]string{"exchange-every": tourExchangeEvery}}
	flags := "--set exchange-every=" + tourExchangeEvery
	if count > 1 {
		dev = &devRunCmd{Clusters: count, Nodes: tourLinkedNodes, Latency: tourLatency}
		flags = fmt.Sprintf("--clusters %d --latency %v", count, tourLatency)
	}
	if portBase == 0 {
		portBase = findPortBase(t.ctx, dev)
	}
	c := tourCluster{dev.makePlan(portBase)}
	t.printCommand(c.dev("--nodes %d %s", dev.Nodes, flags))
	ctx, cancel := context.WithCancel(t.ctx)
	t.stop = cancel
	ready := make(chan struct{})
	t.clusters.Go(func() {
		if err := dev.runCluster(ctx, startupWriter{t.out, ready}, portBase, ready); err != nil || ctx.Err() == nil {
			t.fail(err)
		}
	})
	select {
	case <-ready:
	case <-t.ctx.Done():
	}
	return c
}

// findPortBase looks for free ports below the kernel's ephemeral ones, where an outgoing connection could take the port of a
// killed node. If it finds none, it returns its last choice, and starting the cluster reports the port in use.
func findPortBase(ctx context.Context, dev *devRunCmd) (portBase int) {
	for range 100 {
		portBase = 10000 + 10*rand.IntN(2200)
		if devcluster.CheckPorts(ctx, dev.makePlan(portBase).AllNodes()) == nil {
			break
		}
	}
	return portBase
}

// startupWriter passes on a cluster's output until it is ready. Later events would repeat the output of the tour's commands.
type startupWriter struct {
	out   io.Writer
	ready <-chan struct{}
}

func (w startupWriter) Write(b []byte) (int, error) {
	select {
	case <-w.ready:
		return len(b), nil
	default:
		return w.out.Write(b)
	}
}

// printf ends the tour if nothing reads its output anymore.
func (t *tour) printf(format string, args ...any) {
	if t.ctx.Err() != nil {
		return
	}
	if _, err := fmt.Fprintf(t.out, format, args...); err != nil {
		t.fail(nil)
	}
}

// sayf begins a step with its explanation. The tour pauses only here, so commands that must follow each other quickly belong to
// one step.
func (t *tour) sayf(format string, args ...any) {
	if t.unread && t.keyboard != nil && t.ctx.Err() == nil {
		t.awaitKey()
	}
	t.unread = false
	t.printf("\n%s\n", fmt.Sprintf(format, args...))
}

func (t *tour) printCommand(command string) {
	t.printf("\n$ starling %s\n", command)
	t.unread = true
}

// run prints and runs a command, which must succeed. Its output must match all the given regular expressions.
func (t *tour) run(command string, want ...string) string {
	return t.show(step{command: command, want: want})
}

// await is like run, but repeats the command until it has that result. It prints only the last output.
func (t *tour) await(command string, want ...string) {
	t.show(step{command: command, want: want, repeat: true})
}

// A step is a command and the result that it must have.
type step struct {
	command  string // the arguments of starling, none of which needs quotes
	exitCode int
	want     []string
	repeat   bool
}

func (t *tour) show(s step) string {
	t.printCommand(s.command)
	output := t.check(s)
	t.printf("%s\n", strings.TrimRight(output, "\n"))
	return output
}

// check runs a step without printing it, and returns its output.
func (t *tour) check(s step) string {
	for began := time.Now(); t.ctx.Err() == nil; _ = deadline.Sleep(t.ctx, tourPoll) {
		ctx, cancel := context.WithTimeout(t.ctx, tourPatience)
		output, err := t.execute(ctx, strings.Fields(s.command))
		cancel()
		if err = s.checkResult(string(output), err); err == nil {
			return string(output)
		}
		if !s.repeat || time.Since(began) > tourPatience {
			t.fail(fmt.Errorf("starling %s: %w; it printed:\n%s", s.command, err, output))
		}
	}
	return ""
}

func (s step) checkResult(output string, err error) error {
	exit, exited := errors.AsType[*exec.ExitError](err)
	if isExpected := (err == nil && s.exitCode == 0) || (exited && exit.ExitCode() == s.exitCode); !isExpected {
		return cmp.Or(err, fmt.Errorf("it succeeded, but should have exited with code %d", s.exitCode))
	}
	for _, pattern := range s.want {
		if !matchesLine(output, pattern) {
			return fmt.Errorf("no line matches %#q", pattern)
		}
	}
	return nil
}

func matchesLine(output, pattern string) bool {
	return regexp.MustCompile("(?m)" + pattern).MatchString(output)
}

// asTerminal returns the file behind a standard stream if it is a terminal, and otherwise nil.
func asTerminal(stream any) *os.File {
	if f, ok := stream.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		return f
	}
	return nil
}

// awaitKey waits for a key. If the tour ends first, the reading goroutine stays until the process exits.
func (t *tour) awaitKey() {
	const quitKeys = "qQ\x03\x04" // in raw mode, Ctrl-C and Ctrl-D arrive as bytes
	fd := int(t.keyboard.Fd())
	if before, err := term.MakeRaw(fd); err == nil { // otherwise only Enter continues
		defer term.Restore(fd, before) //nolint:errcheck // fails only if the terminal is gone
	}
	t.printf("[any key continues, q quits]")
	defer base.ClearLine(t.out)
	pressed := make(chan struct{})
	go func() {
		defer close(pressed)
		var key [16]byte // an arrow key has several bytes
		if _, err := t.keyboard.Read(key[:]); err != nil || strings.IndexByte(quitKeys, key[0]) >= 0 {
			t.fail(nil)
		}
	}()
	select {
	case <-pressed:
	case <-t.ctx.Done():
	}
}
