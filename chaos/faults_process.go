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

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/rig"
	"github.com/starling-kv/starling/node/api/schema"
)

func (t *tester) killOne(_ context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s killed", h.name)
	killHosts(h)
	return activeFault{heal: func(ctx context.Context) error { return t.startNode(ctx, h, nil) }}, nil
}

func (t *tester) killAll(_ context.Context, in injection) (activeFault, error) {
	in.notef("%d nodes killed", len(in.members))
	killHosts(in.members...)
	return activeFault{heal: func(ctx context.Context) error { return t.startNodes(ctx, in.members) }}, nil
}

func (*tester) pauseNode(_ context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s paused", h.name)
	h.process.Signal(syscall.SIGSTOP)
	return activeFault{heal: func(context.Context) error {
		h.process.Signal(syscall.SIGCONT)
		return nil
	}}, nil
}

func (t *tester) restartEmpty(_ context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s loses its disk", h.name)
	killHosts(h)
	heal := func(ctx context.Context) error { return t.startNode(ctx, h, nil, "--rejoin-empty", "--join=auto") }
	return activeFault{heal: heal}, os.RemoveAll(t.dataDir(h))
}

// snapshotAge is how old a snapshot of a running node must be for the cluster to reliably detect a rollback
// to it (see docs/recovery.md). A more recent snapshot could go unnoticed, so for shorter faults the test
// uses a backup of the stopped node instead.
const snapshotAge = 25 * time.Second

// restartOld rolls a node back: it copies the node's data directory, lets the node continue, and restarts it
// from the copy when the fault heals.
func (t *tester) restartOld(ctx context.Context, in injection) (activeFault, error) {
	h, backup := in.pickVictim(), filepath.Join(t.Dir, "backup")
	var err error
	if in.hold >= snapshotAge {
		in.notef("%s is rolled back to a snapshot", h.name)
		h.process.Signal(syscall.SIGSTOP)
		// SIGSTOP takes a moment to stop all threads, so wait before copying.
		err = errors.Join(deadline.Sleep(ctx, pollInterval), rig.Copy(ctx, t.dataDir(h), backup))
		h.process.Signal(syscall.SIGCONT)
	} else {
		in.notef("%s is rolled back to a backup", h.name)
		killHosts(h)
		err = errors.Join(rig.Copy(ctx, t.dataDir(h), backup), t.startNode(ctx, h, nil), t.awaitHealthy(ctx))
	}
	return activeFault{heal: func(ctx context.Context) error {
		killHosts(h)
		return errors.Join(os.RemoveAll(t.dataDir(h)), rig.Copy(ctx, backup, t.dataDir(h)), os.RemoveAll(backup), t.startNode(ctx, h, nil))
	}}, err
}

const decade = 3653 * 24 * time.Hour

// skewClock either steps the clock of a running node, or restarts a node with a wrong clock.
func (t *tester) skewClock(ctx context.Context, in injection) (activeFault, error) {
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
	h, v := in.pickVictim(), variants[in.Variant%len(variants)]
	in.notef("%s %s", h.name, v.words)
	if v.restart {
		killHosts(h)
	}
	err := t.clockOf(h).Set(v.offset)
	if v.restart && err == nil {
		err = t.startNode(ctx, h, nil)
	}
	if witness := in.findWitness(); err == nil && witness != nil {
		err = retry(ctx, func() error { return t.checkSkewNoticed(ctx, witness, h) })
	}
	return activeFault{heal: func(context.Context) error { return t.clockOf(h).Set(0) }}, err
}

// findWitness returns a member that can observe the fault's victims. It returns nil if all members are victims, or
// if the fault includes a network partition.
func (e *faultRecord) findWitness() *host {
	i := slices.IndexFunc(e.members, func(m *host) bool { return !slices.Contains(e.victims, m) })
	if i < 0 || e.partition != nil {
		return nil
	}
	return e.members[i]
}

// checkSkewNoticed asks another node whether h's clock is wrong, and returns nil if so. That proves that the
// fault has taken effect. Asking h itself would not work: it tracks its own time with the monotonic clock,
// which does not show a jump of the wall clock.
func (t *tester) checkSkewNoticed(ctx context.Context, witness, h *host) error {
	c, _, err := t.fetchView(ctx, witness)
	if err == nil && !slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.Name == h.name && n.ClockOffset != 0 }) {
		return fmt.Errorf("%s has not noticed the wrong clock of %s", witness.name, h.name)
	}
	return err
}

// limitMemory restarts a node in a control group with little memory, and doubles the load. The restart is
// needed because a node reads its memory limit only at startup.
func (t *tester) limitMemory(ctx context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s limited to 256 MiB, load doubled", h.name)
	group, err := rig.NewMemoryGroup(256 << 20)
	if err != nil {
		return activeFault{}, err
	}
	killHosts(h)
	if err := t.startNode(ctx, h, &group); err != nil {
		return activeFault{}, errors.Join(err, group.Close())
	}
	if err := retry(ctx, func() error { return errors.Join(t.restartCrashed(ctx), t.checkHealthy(ctx, h)) }); err != nil {
		return activeFault{}, errors.Join(err, group.Close())
	}
	watch, err := t.newStarvedWatch(ctx, in.faultRecord, h)
	if err != nil {
		return activeFault{}, errors.Join(err, group.Close())
	}
	t.httpLoad.setRate(2 * t.Rate)
	return activeFault{during: watch.checkPlace, heal: func(ctx context.Context) error {
		t.httpLoad.setRate(t.Rate)
		err := watch.checkData(ctx)
		// Restart the node, or it would keep using the low memory limit that it read at startup.
		killHosts(h)
		return errors.Join(err, group.Close(), t.startNode(ctx, h, nil))
	}}, nil
}

// limitFiles lowers a node's limit on open files so that it cannot open another file or socket.
func (t *tester) limitFiles(ctx context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s cannot open more files", h.name)
	watch, err := t.newStarvedWatch(ctx, in.faultRecord, h)
	if err != nil {
		return activeFault{}, err
	}
	former, err := rig.LimitFiles(h.process.PID(), 3)
	return activeFault{during: watch.checkPlace, heal: func(ctx context.Context) error {
		// Ignore the error: it occurs if the process has crashed, and recordExit reports that.
		_, _ = rig.LimitFiles(h.process.PID(), former)
		return watch.checkData(ctx)
	}}, err
}

func (t *tester) limitCPU(ctx context.Context, in injection) (activeFault, error) {
	h := in.pickVictim()
	in.notef("%s limited to 3%% of a CPU", h.name)
	watch, err := t.newStarvedWatch(ctx, in.faultRecord, h)
	if err != nil {
		return activeFault{}, err
	}
	group, err := rig.CPU.NewGroup()
	if err != nil {
		return activeFault{}, err
	}
	err = errors.Join(group.Set("cpu.cfs_period_us", "100000"), group.Set("cpu.cfs_quota_us", "3000"), group.Add(h.process.PID()))
	if err != nil {
		return activeFault{}, errors.Join(err, group.Close())
	}
	return activeFault{during: watch.checkPlace, heal: func(ctx context.Context) error {
		return errors.Join(group.Close(), watch.checkData(ctx))
	}}, nil
}

// starvedWatch checks that a node which is short of a resource keeps its place in the ring, and its data. Gossip may doubt
// such a node, which only makes coordinators ask other replicas first.
type starvedWatch struct {
	t       *tester
	node    *host
	witness *host // nil if a simultaneous fault may move the node or destroy its data
	place   schema.Node
	state   schema.SyncState
}

// newStarvedWatch must be called before the shortage begins, while h still replies promptly.
func (t *tester) newStarvedWatch(ctx context.Context, e *faultRecord, h *host) (*starvedWatch, error) {
	w := &starvedWatch{t: t, node: h}
	if len(e.mix) > 1 {
		return w, nil
	}
	w.witness = e.findWitness()
	return w, retry(ctx, func() (err error) {
		if _, w.place, err = t.fetchView(ctx, h); err == nil {
			w.state, err = t.fetchSyncState(ctx, h)
		}
		return err
	})
}

// checkPlace repeatedly asks a healthy member for the node's place, and records each response.
func (w *starvedWatch) checkPlace(ctx context.Context) {
	for w.witness != nil && deadline.Sleep(ctx, time.Second/2) == nil {
		if c, _, err := w.t.fetchView(ctx, w.witness); err == nil {
			w.t.recordOutcome(starvedPlace, hasKeptPlace(w.place, c.Nodes))
		}
	}
}

// checkData records whether the node has lost data. The convergence checker cannot tell, because repairs would hide the loss.
func (w *starvedWatch) checkData(ctx context.Context) error {
	if w.witness == nil {
		return nil
	}
	return w.t.awaitSuccess(ctx, func() error {
		state, err := w.t.fetchSyncState(ctx, w.node)
		if err == nil {
			w.t.recordOutcome(starvedData, hasKeptData(w.state, state))
		}
		return err
	})
}

func hasKeptPlace(before schema.Node, nodes []schema.Node) bool {
	return slices.ContainsFunc(nodes, func(n schema.Node) bool {
		return n.ID == before.ID && n.Member && !n.Gone && n.Partitions == before.Partitions
	})
}

func hasKeptData(before, after schema.SyncState) bool {
	return after.CatchingUp == 0 && after.Suspect == 0 && after.Pulled == before.Pulled && after.Partitions == before.Partitions
}
