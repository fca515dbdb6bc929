package sim

import (
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/ring"
)

// addNodes starts new nodes, which know the cluster and are no members.
func (w *world) addNodes(nodes int) {
	for range nodes {
		m := newMachine(w, len(w.machines))
		w.machines = append(w.machines, m)
		w.checkDiskError(m.start())
	}
}

// proposeLayout has a node propose the layout in which the first so many machines are the
// members, and returns when it stands or was refused.
func (w *world) proposeLayout(by *machine, members int) error {
	next, err := by.process.Views().Current().Succeed(Members(members))
	if err != nil {
		return err
	}
	return w.runCall(fmt.Sprintf("%s proposes %d members", by.name, members), func(ctx context.Context) error {
		return by.process.Propose(ctx, ring.Prospect{Proposed: next}, false)
	})
}

// runCall makes a call of a node and waits for its end.
func (w *world) runCall(name string, do func(context.Context) error) (err error) {
	over := false
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), healTimeout)
		defer cancel()
		err = do(ctx)
		w.sched.Post(name, func(uint64) { over = true })
	})
	w.sched.Run(func() bool { return over })
	return err
}

// hasSingleLayout reports whether all machines know the same single layout of so many members.
func (w *world) hasSingleLayout(members int) bool {
	for _, m := range w.machines {
		v := m.process.Views().Current()
		if len(v.Active()) != 1 || len(v.Members()) != members {
			return false
		}
		w.view = v
	}
	return true
}

// waitForLayout waits until a change has come to its end, and returns how long that took.
func (w *world) waitForLayout(members int) (time.Duration, bool) {
	begun := w.sched.Now()
	for !w.hasSingleLayout(members) {
		if w.sched.Now()-begun > healTimeout {
			return healTimeout, false
		}
		w.wait(10 * time.Millisecond)
	}
	return w.sched.Now() - begun, true
}
