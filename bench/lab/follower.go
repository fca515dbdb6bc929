package lab

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"slices"
	"sync"
	"time"
)

// firstPointTimeout allows for the first backup of a large cluster.
const firstPointTimeout = 30 * time.Minute

// followerProcess runs starling backup follow, and collects its output.
type followerProcess struct {
	trial      *trial
	repository string
	process    *os.Process
	exited     chan struct{}

	mu     sync.Mutex
	points []storedPoint
}

// storedPoint is a line of the follower's JSON output.
type storedPoint struct {
	Oldest      time.Time `json:"oldest"`
	Records     int       `json:"records"`
	WholeLeaves int       `json:"whole_leaves"`

	stored time.Time
}

// prepareCommand returns a command that runs this binary against the trial's cluster.
func (t *trial) prepareCommand(ctx context.Context, args ...string) (*exec.Cmd, error) {
	program, err := os.Executable()
	command := exec.CommandContext(ctx, program, append(args, "--endpoint="+t.Nodes[0].Client)...) //nolint:gosec // it runs this binary
	command.Env = t.Env
	return command, err
}

func (f *followerProcess) start(ctx context.Context) error {
	command, err := f.trial.prepareCommand(ctx, "backup", "follow", f.repository, "-o", "json")
	if err != nil {
		return err
	}
	output, err := command.StdoutPipe()
	if err != nil {
		return err
	}
	command.Stderr = command.Stdout
	if err := command.Start(); err != nil {
		return err
	}
	f.process, f.exited = command.Process, make(chan struct{})
	go func() {
		defer close(f.exited)
		for lines := bufio.NewScanner(output); lines.Scan(); {
			f.noteLine(lines.Bytes())
		}
		_ = command.Wait() // the process has printed its error
	}()
	return nil
}

func (f *followerProcess) noteLine(line []byte) {
	p := storedPoint{stored: time.Now()}
	if json.Unmarshal(line, &p) != nil {
		f.trial.Logf("follower: %s", line)
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.points = append(f.points, p)
}

func (f *followerProcess) listPoints() []storedPoint {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.points)
}

func (f *followerProcess) awaitPoint(ctx context.Context) error {
	before := len(f.listPoints())
	return waitUntil(firstPointTimeout, "the follower has stored no restore point", func(context.Context) (bool, error) {
		select {
		case <-f.exited:
			return false, errors.New("the follower has exited")
		default:
			return len(f.listPoints()) > before, nil
		}
	})(ctx)
}

func (f *followerProcess) signalStep(signal os.Signal) step {
	return func(context.Context) error { return f.process.Signal(signal) }
}

func (f *followerProcess) kill() {
	if f.process != nil {
		_ = f.process.Kill() // it may have exited
		<-f.exited
	}
}
