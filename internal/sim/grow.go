package sim

import (
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/ring"
)

// add starts new nodes, which know the cluster and are no members.
func (w *world) add(nodes int) {
	for range nodes {
		m := newMachine(w, len(w.machines))
		w.machines = append(w.machines, m)
		w.must(m.start())
	}
}

// propose has a node propose the layout in which the first so many machines are the
// members, and returns when it stands or was refused.
func (w *world) propose(by *machine, members int) error {
	next, err := by.process.Views().Current().Succeed(membersOf(members))
	if err != nil {
		return err
	}
	return w.call(fmt.Sprintf("%s proposes %d members", by.name, members), func(ctx context.Context) error {
		return by.process.Propose(ctx, ring.Prospect{Proposed: next}, false)
	})
}

// call makes a call of a node and waits for its end.
func (w *world) call(name string, do func(context.Context) error) (err error) {
	over := false
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		err = do(ctx)
		w.gate.post(name, func(uint64) { over = true })
	})
	w.gate.run(func() bool { return over })
	return err
}

// settled reports whether all machines know the same single layout of so many members.
func (w *world) settled(members int) bool {
	for _, m := range w.machines {
		v := m.process.Views().Current()
		if len(v.Active()) != 1 || len(v.Members()) != members {
			return false
		}
		w.view = v
	}
	return true
}

// changed waits until a change has come to its end, and returns how long that took.
func (w *world) changed(members int) (time.Duration, bool) {
	begun := w.gate.now()
	for !w.settled(members) {
		if w.gate.now()-begun > patience {
			return patience, false
		}
		w.wait(10 * time.Millisecond)
	}
	return w.gate.now() - begun, true
}
