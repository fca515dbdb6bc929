package sim

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// buildRecovered has a backup of another cluster restored at the end of the plan.
func (s *sceneBuilder) buildRecovered() { s.RestoresForeign = true }

// restoreForeignBackup restores a backup of another cluster, as the command does. It has deletes that are
// due to be reaped as soon as they are there. All else must come back all the same, and no
// delete may be undone by an older backup.
func (w *world) restoreForeignBackup() {
	fresh := w.findUnreapedPartition()
	if !w.plan.RestoresForeign || len(w.violations) > 0 || w.history.SplitBrain || fresh < 0 {
		return
	}
	keys := w.newKeys(ring.Partition(fresh), 8)
	first := w.ownersOf(keys[0], 1)[0]
	w.announceRestore(false)
	for i, key := range keys { // in turn a delete and a value
		if fate := w.restoreRecord(first, foreignRecord(key, i%2 == 0)); fate.What != api.LateRestored {
			w.violatef("recovery", "%v, which nobody has deleted here, was not restored: %+v", key, fate)
		}
		w.wait(2 * w.plan.Repairs.ReapEvery)
	}
	w.announceRestore(true)
	reaped := func() bool { return first.process.Replica().Number(uint16(fresh)) > 0 }
	for begun := w.sched.Now(); !reaped() && w.sched.Now()-begun < time.Minute; {
		w.wait(w.plan.Repairs.ReapEvery)
	}
	if !reaped() {
		w.violatef("recovery", "the deletes of a backup stay for good")
	}
	if fate := w.restoreRecord(first, foreignRecord(keys[0], false)); fate.What == api.LateRestored {
		w.violatef("recovery", "an older backup has undone the delete of %v", keys[0])
	}
}

// findUnreapedPartition returns a partition in which nothing was ever reaped; -1: there is none.
func (w *world) findUnreapedPartition() int {
	for p := range Partitions {
		if !slices.ContainsFunc(w.members(), func(m *machine) bool { return m.process.Replica().Number(uint16(p)) > 0 }) {
			return p
		}
	}
	return -1
}

// newKeys returns keys of a partition that no operation has used.
func (w *world) newKeys(p ring.Partition, count int) (keys []kv.Key) {
	for i := 0; len(keys) < count; i++ {
		if key := (kv.Key{Bucket: "b", Name: "foreign" + strconv.Itoa(i)}); w.view.Newest().Partition(key.Hash()) == p {
			keys = append(keys, key)
		}
	}
	return keys
}

// announceRestore tells all members that a restore is under way, or over.
func (w *world) announceRestore(over bool) {
	for _, m := range w.members() {
		done, name := false, fmt.Sprintf("tell %s of a restore, over: %v", m.name, over)
		w.requests.Go(func() {
			err := m.process.Backups().Restoring(over)
			w.sched.Post(name, func(uint64) {
				w.checkDiskError(err)
				done = true
			})
		})
		w.sched.Run(func() bool { return done })
	}
}

// foreignRecord returns a record of another cluster: a value, and what deleted it long ago if it is gone.
func foreignRecord(key kv.Key, gone bool) api.Late {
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
	return api.Late{Key: key, Record: r}
}
