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

// recovered has a backup of another cluster restored at the end of the plan.
func (s *stage) recovered() { s.Recovers = true }

// recover restores a backup of another cluster, as the command does. It has deletes that are
// due to be reaped as soon as they are there. All else must come back all the same, and no
// delete may be undone by an older backup.
func (w *world) recover() {
	fresh := w.unreaped()
	if !w.plan.Recovers || len(w.violations) > 0 || w.history.parted || fresh < 0 {
		return
	}
	keys := w.newKeys(ring.Partition(fresh), 8)
	first := w.ownersOf(keys[0], 1)[0]
	w.restoring(false)
	for i, key := range keys { // in turn a delete and a value
		if fate := w.bringBack(first, foreign(key, i%2 == 0)); fate.What != api.LateRestored {
			w.violatef("recovery", "%v, which nobody has deleted here, was not restored: %+v", key, fate)
		}
		w.wait(2 * w.plan.Repairs.ReapEvery)
	}
	w.restoring(true)
	reaped := func() bool { return first.process.Replica().Number(uint16(fresh)) > 0 }
	for begun := w.gate.now(); !reaped() && w.gate.now()-begun < time.Minute; {
		w.wait(w.plan.Repairs.ReapEvery)
	}
	if !reaped() {
		w.violatef("recovery", "the deletes of a backup stay for good")
	}
	if fate := w.bringBack(first, foreign(keys[0], false)); fate.What == api.LateRestored {
		w.violatef("recovery", "an older backup has undone the delete of %v", keys[0])
	}
}

// unreaped returns a partition in which nothing was ever reaped; -1: there is none.
func (w *world) unreaped() int {
	for p := range partitions {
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

// restoring tells all members that a restore is under way, or over.
func (w *world) restoring(over bool) {
	for _, m := range w.members() {
		done, name := false, fmt.Sprintf("tell %s of a restore, over: %v", m.name, over)
		w.requests.Go(func() {
			err := m.process.Backups().Restoring(over)
			w.gate.post(name, func(uint64) {
				w.must(err)
				done = true
			})
		})
		w.gate.run(func() bool { return done })
	}
}

// foreign returns a record of another cluster: a value, and what deleted it long ago if it is gone.
func foreign(key kv.Key, gone bool) api.Late {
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
