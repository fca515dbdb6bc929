package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// backUpKey reads the record of key k with the production code of the backup command, and checks that it contains the key's
// acknowledged writes: see checkBackup. It does nothing if the command would have to start again.
func (w *world) backUpKey(k int) {
	var due []*check.Operation
	w.history.ForEachWrite(k, func(r *check.Operation) {
		if r.Outcome == check.OK {
			due = append(due, r)
		}
	})
	key, name := w.key(k), fmt.Sprintf("backup of k%d at %d", k, w.sched.Now())
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(w.lifetime, healTimeout)
		defer cancel()
		r, unreachable, err := readBackupRecord(ctx, &adminNetwork{w: w, name: name}, key)
		w.sched.Post(name, func(uint64) {
			w.sched.Tracef("%s: %v, away %v, succeeded: %v", name, r, unreachable, err == nil)
			switch {
			case err == nil:
				w.checkBackup(due, r, unreachable)
			case errors.Is(err, kvjson.ErrRecord):
				w.violatef("backup", "a restore could not read the backup of k%d: %v", k, err)
			}
		})
	})
}

// readBackupRecord returns a key's record in a new snapshot, and the nodes that the snapshot has missed.
func readBackupRecord(ctx context.Context, network cluster.Network, key kv.Key) (r kv.Record, unreachable []string, err error) {
	source, err := cluster.Connect(ctx, network)
	if err != nil {
		return r, nil, err
	}
	summaries, release, err := source.Snapshot(ctx, []int{source.PartitionOf(key)})
	if err != nil {
		return r, nil, err
	}
	defer release()
	want := backup.Want{Partition: summaries[0].Partition, Snapshot: summaries[0].Snapshot, Leaves: []uint8{key.Leaf()}}
	err = source.Read(ctx, []backup.Want{want}, func(sent backup.Record) error {
		parsed, err := backup.NewReader(bytes.NewReader(sent.Raw)).Next()
		if sent.Key == key {
			r = parsed.Record
		}
		return err
	})
	return r, summaries[0].Unreachable, err
}

// checkBackup checks that the backed-up record r contains the given acknowledged writes. A write may be
// missing only if every node that acknowledged it was unreachable during the backup. A fallback node also
// counts as unreachable if the replica that it stood in for was unreachable.
func (w *world) checkBackup(due []*check.Operation, r kv.Record, unreachable []string) {
	for _, write := range due {
		excused := !slices.ContainsFunc(write.Acked, func(node string) bool {
			return !slices.Contains(unreachable, node) && !slices.Contains(unreachable, write.Fallbacks[node])
		})
		if !excused && !w.history.MayBeLost(write) && !w.history.MayHaveVanished(write) && !w.containsWrite(write, r) {
			w.violatef("backup", "the backup lists only %v as unreachable, but lacks #%d, which %v acknowledged",
				unreachable, write.ID, write.Acked)
		}
	}
}

// saveEvery makes saveRecord copy a record for only one in this many operations.
const saveEvery = 5

// saveRecord copies the record of an operation's key from its first replica, as a backup would. It does so
// only in runs with tombstone garbage collection (Plan.Aging), and only for one in saveEvery operations.
// restoreSaved restores the copies at the end of the run.
func (w *world) saveRecord(r *check.Operation) {
	if !w.plan.Aging || r.ID%saveEvery != 0 || w.isTypedKey(r.Key) {
		return
	}
	key := w.key(r.Key)
	partition := uint16(w.view.Newest().Partition(key.Hash()))
	for _, m := range w.ownersOf(key, 1) {
		if m.process == nil || !m.process.IsAdmitted() || !m.isInSync() {
			continue
		}
		// A backup stores the number of the latest tombstone garbage collection round with each record. Read
		// that number before the record, as a real backup does. Otherwise a restore could overlook a round
		// that ran between the two reads.
		number := m.process.Replica().StoredReapNumber(partition)
		late := admin.BackupRecord{Key: key, Reap: number}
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

// restoreSaved restores the records that were backed up during the run, each to one of its key's replicas.
// All final checks must still pass afterwards, even if the key has since been deleted and garbage-collected.
// It does nothing after a split brain, because a restore compares the numbers of garbage collection rounds,
// and the two sides have numbered theirs independently.
func (w *world) restoreSaved() {
	if len(w.saved) == 0 || len(w.violations) > 0 || w.history.SplitBrain {
		return
	}
	restored := 0
	for i, late := range w.saved {
		owners := w.ownersOf(late.Key, int(late.Record.NMax))
		if w.restoreRecord(owners[i%len(owners)], late).Status == admin.RestoreMerged {
			restored++
		}
	}
	if restored > 0 {
		w.waitForConvergence()
		w.checkFinalState()
	}
}

// restoreRecord restores one record of a backup at the machine m, and returns what the node did with it.
func (w *world) restoreRecord(m *machine, late admin.BackupRecord) admin.RestoreOutcome {
	var fates []admin.RestoreOutcome
	name := fmt.Sprintf("restore a backup of %v at %s", late.Key, m.name)
	w.runAndWait(name, func() {
		ctx, cancel := context.WithTimeout(context.Background(), healTimeout)
		defer cancel()
		fates = m.process.Backups().Restore(ctx, []admin.BackupRecord{late}, admin.RestoreMode{})
	})
	w.sched.Tracef("%s: %v", name, fates[0])
	return fates[0]
}

// restoreForeignBackup restores a backup of another cluster, as the restore command does. The backup's
// tombstones are old, so garbage collection may remove them while the restore is still running. The remaining
// records must be restored all the same. Afterwards, restoring an older backup must not bring back a value
// that one of those tombstones deleted.
func (w *world) restoreForeignBackup() {
	fresh := w.findUnreapedPartition()
	if !w.plan.RestoresForeign || len(w.violations) > 0 || w.history.SplitBrain || fresh < 0 {
		return
	}
	keys := w.newKeys(ring.Partition(fresh), 8)
	first := w.ownersOf(keys[0], 1)[0]
	w.announceRestore(false)
	for i, key := range keys { // tombstones and values alternate
		if fate := w.restoreRecord(first, foreignRecord(key, i%2 == 0)); fate.Status != admin.RestoreMerged {
			w.violatef("recovery", "%v was not restored, although this cluster never deleted it: %+v", key, fate)
		}
		w.wait(2 * w.plan.Repairs.ReapEvery)
	}
	w.announceRestore(true)
	reaped := func() bool { return first.process.Replica().ReapNumber(uint16(fresh)) > 0 }
	for started := w.sched.Now(); !reaped() && w.sched.Now()-started < time.Minute; {
		w.wait(w.plan.Repairs.ReapEvery)
	}
	if !reaped() {
		w.violatef("recovery", "the tombstones of a restored backup are never garbage-collected")
	}
	if fate := w.restoreRecord(first, foreignRecord(keys[0], false)); fate.Status == admin.RestoreMerged {
		w.violatef("recovery", "an older backup has undone the delete of %v", keys[0])
	}
}

// findUnreapedPartition returns a partition in which no round of tombstone garbage collection has run, or -1.
func (w *world) findUnreapedPartition() int {
	for p := range plan.Partitions {
		if !slices.ContainsFunc(w.members(), func(m *machine) bool { return m.process.Replica().ReapNumber(uint16(p)) > 0 }) {
			return p
		}
	}
	return -1
}

// newKeys returns count keys of the partition p that no operation has used.
func (w *world) newKeys(p ring.Partition, count int) (keys []kv.Key) {
	for i := 0; len(keys) < count; i++ {
		if key := (kv.Key{Bucket: "b", Name: "foreign" + strconv.Itoa(i)}); w.view.Newest().Partition(key.Hash()) == p {
			keys = append(keys, key)
		}
	}
	return keys
}

// announceRestore notifies all members that a restore has begun or, if ended is true, that it is over.
func (w *world) announceRestore(ended bool) {
	for _, m := range w.members() {
		done, name := false, fmt.Sprintf("tell %s of a restore, over: %v", m.name, ended)
		w.requests.Go(func() {
			err := m.process.Backups().ReportRestore(ended)
			w.sched.Post(name, func(uint64) {
				w.checkDiskError(err)
				done = true
			})
		})
		w.sched.Run(func() bool { return done })
	}
}

// foreignRecord returns a record from another cluster's backup. It holds a value that was written two days
// ago or, if gone is true, the tombstone that replaced the value.
func foreignRecord(key kv.Key, gone bool) admin.BackupRecord {
	value := []byte("v")
	actor := func() vclock.Actor { return 1 << 40 }
	stamp := kv.Instant(time.Now().Add(-48 * time.Hour).UnixMilli())
	r, _ := kv.Record{}.Put(kv.Sibling{
		Kind: kv.KindValue, N: 3, Length: 1, Checksum: kv.Checksum(value), Inline: value, Stamp: stamp,
	}, nil, 1, actor, time.Time{})
	if gone {
		r, _ = r.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3, Stamp: stamp + 1}, r.Clock, 1, actor, time.Time{})
	}
	r.Mine = kv.Mine{}
	return admin.BackupRecord{Key: key, Record: r}
}
