package sim

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
)

// What a backup has of some keys is restored at the end, however much was deleted and
// reaped since. All that the judge asks for must hold after that, too.

// saveEvery is after how many operations a key is saved.
const saveEvery = 5

// saveRecord keeps what an owner has of the key of an operation, as a backup would.
func (w *world) saveRecord(r *Operation) {
	if !w.plan.Aging || r.ID%saveEvery != 0 || w.isTypedKey(r.Key) {
		return
	}
	key := w.key(r.Key)
	partition := uint16(w.view.Newest().Partition(key.Hash()))
	for _, m := range w.ownersOf(key, 1) {
		if m.process == nil || !m.process.TakesPart() || !m.isInSync() {
			continue
		}
		number := m.process.Replica().Sent(partition) // before the record is read
		late := api.Late{Key: key, Reap: number}
		var err error
		if late.Record, err = m.process.Store().Get(kv.Slot{Partition: partition, Key: key}); err != nil || late.Record.Absent() {
			continue
		}
		if !slices.ContainsFunc(late.Record.Live, func(v kv.Version) bool { return v.Value.External }) {
			late.Record.Mine = kv.Mine{}
			w.saved = append(w.saved, late)
		}
	}
}

// restoreSaved restores all that was saved, each record at one of its owners. A side of a
// cut that was given up had reap numbers of its own: what was saved there is left out.
func (w *world) restoreSaved() {
	if len(w.saved) == 0 || len(w.violations) > 0 || w.history.SplitBrain {
		return
	}
	restored := 0
	for i, late := range w.saved {
		owners := w.ownersOf(late.Key, int(late.Record.NMax))
		if w.restoreRecord(owners[i%len(owners)], late).What == api.LateRestored {
			restored++
		}
	}
	if restored > 0 {
		w.waitForConvergence()
		w.checkFinalState()
	}
}

// restoreRecord restores a record of a backup at one node.
func (w *world) restoreRecord(m *machine, late api.Late) api.Fate {
	over := false
	var fates []api.Fate
	name := fmt.Sprintf("restore a backup of %v at %s", late.Key, m.name)
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), healTimeout)
		defer cancel()
		fates = m.process.Backups().Restore(ctx, []api.Late{late}, false)
		w.sched.Post(name, func(uint64) { over = true })
	})
	w.sched.Run(func() bool { return over })
	w.sched.Tracef("%s: %v", name, fates[0])
	return fates[0]
}
