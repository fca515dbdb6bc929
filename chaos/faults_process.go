package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/starling-kv/starling/chaos/rig"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/node/api/schema"
)

func (t *trial) killOne(_ context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s killed", h.name)
	kill(h)
	return effect{heal: func(ctx context.Context) error { return t.start(ctx, h, nil) }}, nil
}

func (t *trial) killAll(_ context.Context, in injection) (effect, error) {
	in.notef("%d nodes killed", len(in.members))
	kill(in.members...)
	return effect{heal: func(ctx context.Context) error { return t.startAll(ctx, in.members) }}, nil
}

func (*trial) suspend(_ context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s paused", h.name)
	h.life.Signal(syscall.SIGSTOP)
	return effect{heal: func(context.Context) error {
		h.life.Signal(syscall.SIGCONT)
		return nil
	}}, nil
}

func (t *trial) restartEmpty(_ context.Context, in injection) (effect, error) {
	h := in.victim()
	in.notef("%s loses its disk", h.name)
	kill(h)
	heal := func(ctx context.Context) error { return t.start(ctx, h, nil, "--rejoin-empty", "--join=auto") }
	return effect{heal: heal}, os.RemoveAll(t.dataOf(h))
}

// snapshotAge is the age from which the other nodes surely notice a snapshot of a running node. A
// younger one may go unnoticed (docs/recovery.md), so shorter faults copy a node that is down.
const snapshotAge = 25 * time.Second

// restartOld copies a node's directory, lets the node go on, and then restarts it on the copy.
func (t *trial) restartOld(ctx context.Context, in injection) (effect, error) {
	h, backup := in.victim(), filepath.Join(t.Dir, "backup")
	var err error
	if in.hold >= snapshotAge {
		in.notef("%s returns to a snapshot", h.name)
		h.life.Signal(syscall.SIGSTOP)
		err = errors.Join(deadline.Sleep(ctx, pollEvery), rig.Copy(ctx, t.dataOf(h), backup)) // threads stop a moment later
		h.life.Signal(syscall.SIGCONT)
	} else {
		in.notef("%s returns to a backup", h.name)
		kill(h)
		err = errors.Join(rig.Copy(ctx, t.dataOf(h), backup), t.start(ctx, h, nil), t.settle(ctx))
	}
	return effect{heal: func(ctx context.Context) error {
		kill(h)
		return errors.Join(os.RemoveAll(t.dataOf(h)), rig.Copy(ctx, backup, t.dataOf(h)), os.RemoveAll(backup), t.start(ctx, h, nil))
	}}, err
}

const decade = 3653 * 24 * time.Hour

// skewClock steps the clock of a node that runs, or restarts a node with a wrong clock.
func (t *trial) skewClock(ctx context.Context, in injection) (effect, error) {
	variants := []struct {
		offset  time.Duration
		words   string
		restart bool
	}{
		{decade, "steps ten years ahead", false},
		{-decade, "starts ten years behind", true},
		{-2 * time.Minute, "steps two minutes back", false},
		{decade, "starts ten years ahead", true},
		{-decade, "steps ten years back", false},
	}
	h, v := in.victim(), variants[in.Turn%len(variants)]
	in.notef("%s %s", h.name, v.words)
	if v.restart {
		kill(h)
	}
	err := t.clockOf(h).Set(v.offset)
	if v.restart && err == nil {
		err = t.start(ctx, h, nil)
	}
	if err == nil {
		witness := in.members[in.Order(len(in.members))[len(in.members)-1]]
		err = retry(ctx, func() error { return t.noticesClock(ctx, witness, h) })
	}
	return effect{heal: func(context.Context) error { return t.clockOf(h).Set(0) }}, err
}

// noticesClock proves that the fault has reached the node. Another member is asked: a node
// measures its own clock by the monotonic one, and misses a step.
func (t *trial) noticesClock(ctx context.Context, witness, h *host) error {
	c, _, err := t.view(ctx, witness)
	if err == nil && !slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.Name == h.name && n.ClockOff != 0 }) {
		return fmt.Errorf("%s does not notice the wrong clock of %s", witness.name, h.name)
	}
	return err
}
