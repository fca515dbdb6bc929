package sim

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// saved has stand-ins alone acknowledge a write, while its owners are cut off. Backups are
// made as these come back, before and after they are given what they missed.
func (s *stage) saved() {
	cast := s.owners()
	others := make([]int, 0, s.Nodes)
	for i := range s.Nodes {
		if !slices.Contains(cast[:], i) {
			others = append(others, i)
		}
	}
	write := s.op(10*time.Millisecond, Write, others[s.rng.IntN(len(others))], 1+s.rng.IntN(len(others)))
	write.Sloppy, write.Timeout = true, 3*time.Second
	back := s.between(500*time.Millisecond, 3*time.Second)
	for i, owner := range cast {
		s.fault(0, back, Isolate, owner, cast[(i+1)%3])
		if s.flip() { // one is away for longer than the next
			back += s.between(time.Millisecond, time.Second)
		}
	}
	for range 4 {
		back += s.between(time.Millisecond, 400*time.Millisecond)
		s.fault(back, back+1, Save, cast[0], cast[1]).Key = 1 + s.key
	}
}

// backUp makes a backup of the partition of a key, as the command does: its first owner
// that is up is asked. It must have every write of the key that was acknowledged before,
// unless it names as away who has it.
func (w *world) backUp(k int) {
	up := slices.DeleteFunc(w.members(), func(m *machine) bool { return m.process == nil || !m.process.TakesPart() || !m.standing() })
	var due []*record
	w.history.writes(k, func(r *record) {
		if r.outcome == OK {
			due = append(due, r)
		}
	})
	key, asked := w.key(k), make([]*process, len(up))
	for i, m := range up {
		asked[i] = m.process
	}
	partition := uint16(w.view.Newest().Partition(key.Hash()))
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		for i, p := range asked {
			looks, err := p.Backups().Look(ctx, []uint16{partition})
			if err != nil || slices.ContainsFunc(looks[0].Before, func(name string) bool {
				return slices.ContainsFunc(up, func(m *machine) bool { return m.name == name })
			}) {
				continue // the command asks another one
			}
			away := slices.Concat(looks[0].Away, looks[0].Before)
			r, err := p.Store().Get(kv.Slot{Partition: partition, Key: key})
			name := fmt.Sprintf("back up k%d at %s", k, up[i].name)
			w.gate.post(name, func(uint64) {
				w.gate.notef("%s: %v, away %v, %v", name, r, away, err)
				if err == nil {
					w.checkBackup(up[i], due, r, away)
				}
			})
			return
		}
	})
}

// checkBackup checks that a backup has the writes that are due.
func (w *world) checkBackup(m *machine, due []*record, r kv.Record, away []string) {
	for _, write := range due {
		named := !slices.ContainsFunc(write.acked, func(node string) bool {
			return !slices.Contains(away, node) && !slices.Contains(away, write.standIn[node])
		})
		if !named && !w.history.mayBeLost(write) && !w.history.gone(write) && !w.within(write, r) {
			w.violatef("backup", "a backup at %s names %v as away and lacks #%d, which %v had acknowledged", m.name, away, write.ID, write.acked)
		}
	}
}
