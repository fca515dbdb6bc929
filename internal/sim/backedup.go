package sim

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// buildSaved has stand-ins alone acknowledge a write, while its owners are cut off. Backups are
// made as these come back, before and after they are given what they missed.
func (s *sceneBuilder) buildSaved() {
	owners := s.shuffledOwners()
	others := make([]int, 0, s.Nodes)
	for i := range s.Nodes {
		if !slices.Contains(owners[:], i) {
			others = append(others, i)
		}
	}
	write := s.addOp(10*time.Millisecond, Write, others[s.rng.IntN(len(others))], 1+s.rng.IntN(len(others)))
	write.Sloppy, write.Timeout = true, 3*time.Second
	back := s.between(500*time.Millisecond, 3*time.Second)
	for i, owner := range owners {
		s.addFault(0, back, Isolate, owner, owners[(i+1)%3])
		if s.flipCoin() { // one is away for longer than the next
			back += s.between(time.Millisecond, time.Second)
		}
	}
	for range 4 {
		back += s.between(time.Millisecond, 400*time.Millisecond)
		s.addFault(back, back+1, Backup, owners[0], owners[1]).Key = 1 + s.key
	}
}

// takePartitionBackup makes a backup of the partition of a key, as the command does: its first owner
// that is up is asked. It must have every write of the key that was acknowledged before,
// unless it names as away who has it.
func (w *world) takePartitionBackup(k int) {
	up := slices.DeleteFunc(w.members(), func(m *machine) bool { return m.process == nil || !m.process.TakesPart() || !m.isInSync() })
	var due []*Operation
	w.history.ForEachWrite(k, func(r *Operation) {
		if r.Outcome == OK {
			due = append(due, r)
		}
	})
	key, asked := w.key(k), make([]*process, len(up))
	for i, m := range up {
		asked[i] = m.process
	}
	partition := uint16(w.view.Newest().Partition(key.Hash()))
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), healTimeout)
		defer cancel()
		for i, p := range asked {
			looks, err := p.Backups().Look(ctx, []uint16{partition})
			if err != nil || slices.ContainsFunc(looks[0].Before, func(name string) bool {
				return slices.ContainsFunc(up, func(m *machine) bool { return m.name == name })
			}) {
				continue // the command asks another one
			}
			unreachable := slices.Concat(looks[0].Away, looks[0].Before)
			r, err := p.Store().Get(kv.Slot{Partition: partition, Key: key})
			name := fmt.Sprintf("back up k%d at %s", k, up[i].name)
			w.sched.Post(name, func(uint64) {
				w.sched.Tracef("%s: %v, away %v, %v", name, r, unreachable, err)
				if err == nil {
					w.checkBackup(up[i], due, r, unreachable)
				}
			})
			return
		}
	})
}

// checkBackup checks that a backup has the writes that are due.
func (w *world) checkBackup(m *machine, due []*Operation, r kv.Record, unreachable []string) {
	for _, write := range due {
		named := !slices.ContainsFunc(write.Acked, func(node string) bool {
			return !slices.Contains(unreachable, node) && !slices.Contains(unreachable, write.Fallbacks[node])
		})
		if !named && !w.history.MayBeLost(write) && !w.history.MayHaveVanished(write) && !w.containsWrite(write, r) {
			w.violatef("backup", "a backup at %s names %v as away and lacks #%d, which %v had acknowledged", m.name, unreachable, write.ID, write.Acked)
		}
	}
}
