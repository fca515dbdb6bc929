package storage

import (
	"encoding/binary"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// times say when records changed on this disk, for watchers. Nothing is noted before [Store.Watched] is called
// first.
//
// A moment is given as a change is planned, and known to readers once all changes up to it are committed: a reader
// that has come to a known moment has missed nothing before it.
type times struct {
	given kv.Moment     // of the committing goroutine
	known atomic.Uint64 // a [kv.Moment]

	mu     sync.RWMutex
	newest [][]kv.Moment        // by partition and leaf: the last change, or 0, which is unknown
	floor  kv.Moment            // what was forgotten before, nobody knows
	forgot map[uint16]kv.Moment // by partition: the last change of what is forgotten
	recent map[string]*recent   // by bucket: its last changes, while somebody watches
	heeded atomic.Bool          // recent has some, or had
}

// floorAddress is where the floor is kept, and forgotAddress what was forgotten of a partition.
var floorAddress = address{space: spaceStore, name: "times"}

const forgotPrefix = "forgot/"

func forgotAddress(partition uint16) address {
	return address{space: spaceStore, name: forgotPrefix + string(binary.BigEndian.AppendUint16(nil, partition))}
}

// loadTimes reads what earlier starts have left.
func (s *Store) loadTimes() error { //nolint:unparam // as all that is loaded
	t := &s.times
	t.given = kv.FirstMoment(s.Starts())
	t.known.Store(uint64(t.given))
	t.forgot, t.recent = make(map[uint16]kv.Moment), make(map[string]*recent)
	if !s.Takes(kv.SchemaTimes) {
		return nil
	}
	t.floor = t.given // unless the disk knows better
	payload, _, err := s.load(floorAddress, floorAddress.bytes())
	if err != nil || payload == nil {
		return nil //nolint:nilerr // what is damaged is unknown: all before this start
	}
	floor, err := decodeMoment(payload)
	if err != nil {
		return nil //nolint:nilerr // likewise
	}
	from, to := prefixRange(address{space: spaceStore, name: forgotPrefix}.bytes())
	err = scan(s, from, to, decodeMoment, func(at address, last kv.Moment) error {
		if name := at.name[len(forgotPrefix):]; len(name) == 2 {
			t.forgot[binary.BigEndian.Uint16([]byte(name))] = last
		}
		return nil
	})
	if err == nil {
		t.floor = floor
	}
	return nil
}

func appendMoment(m kv.Moment) []byte { return binary.BigEndian.AppendUint64(nil, uint64(m)) }

func decodeMoment(payload []byte) (kv.Moment, error) {
	r := wire.NewReader(payload)
	m := kv.Moment(r.Uint64())
	return m, r.Close()
}

// Moment returns the last moment up to which all changes can be read.
func (s *Store) Moment() kv.Moment { return kv.Moment(s.times.known.Load()) }

// Watched has the store note from now on when its records change. It waits for its turn, the
// first time alone.
func (s *Store) Watched() error { return s.Take(kv.SchemaTimes) }

// raiseFloor notes that before a moment, which is now, the disk may have forgotten anything.
func (r *round) raiseFloor(to kv.Moment) error {
	_, err := r.applyEntry(floorAddress, func([]byte) ([]byte, error) { return appendMoment(to), nil })
	if err != nil {
		return err
	}
	t := &r.s.times
	t.given, r.upto = to, to
	t.mu.Lock()
	defer t.mu.Unlock()
	t.floor = to
	return nil
}

// moment returns that of the next change.
func (r *round) moment() kv.Moment {
	t := &r.s.times
	t.given = max(t.given, kv.FirstMoment(r.s.Starts())) + 1
	return t.given
}

// date notes when an own record changes, and what is forgotten with one that goes.
func (r *round) date(x *stagedSlot) {
	if x.slot.Target != 0 || !r.s.Takes(kv.SchemaTimes) {
		return
	}
	was, now := x.old.record.Mine.At, &x.change.Record.Mine.At
	x.at = r.moment()
	switch {
	case !x.change.Record.Absent() && x.change.Quiet:
		*now = was
	case !x.change.Record.Absent():
		*now = x.at
	case !x.old.record.Absent():
		r.forget(x.slot.Partition, was)
	}
}

// forget notes when what is removed had changed last.
func (r *round) forget(partition uint16, was kv.Moment) {
	t := &r.s.times
	t.mu.Lock()
	defer t.mu.Unlock()
	if was <= max(t.floor, t.forgot[partition]) {
		return
	}
	t.forgot[partition] = was
	key := forgotAddress(partition).bytes()
	r.plan.entry = append(r.plan.entry, Op{Key: key, Value: Seal(key, append(newEnvelope(8), appendMoment(was)...))})
}

// noteNews notes a change that is in the batch now.
func (r *round) noteNews(x *stagedSlot) {
	if x.at == 0 {
		return
	}
	r.upto = x.at
	if x.change.Quiet {
		return
	}
	r.newsOf = append(r.newsOf, leafID{x.slot.Partition, x.slot.Key.Leaf()})
	if !r.s.times.heeded.Load() {
		return
	}
	r.news = append(r.news, kv.News{
		Key: x.slot.Key, At: x.at, Digest: x.next.digest, NMax: max(x.next.record.NMax, x.old.record.NMax), Clock: x.next.record.Clock,
	})
}

// publish makes the changes of a commit known.
func (r *round) publish() {
	if r.upto == 0 {
		return
	}
	t := &r.s.times
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, id := range r.newsOf {
		*t.leaf(id.partition, id.leaf) = r.upto
	}
	t.known.Store(uint64(r.upto))
	for _, n := range r.news {
		if kept := t.recent[n.Key.Bucket]; kept != nil {
			kept.add(n)
		}
	}
	clear(r.news)
	r.news, r.newsOf, r.upto = r.news[:0], r.newsOf[:0], 0
}

func (t *times) leaf(partition uint16, leaf uint8) *kv.Moment {
	if missing := int(partition) + 1 - len(t.newest); missing > 0 {
		t.newest = append(t.newest, make([][]kv.Moment, missing)...)
	}
	if t.newest[partition] == nil {
		t.newest[partition] = make([]kv.Moment, merkle.Leaves)
	}
	return &t.newest[partition][leaf]
}

// Floor returns before which moment the disk may have forgotten anything.
func (s *Store) Floor() kv.Moment {
	s.times.mu.RLock()
	defer s.times.mu.RUnlock()
	return s.times.floor
}

// Memory returns since when the disk knows what was removed from it, and by partition when what is
// removed had changed last.
func (s *Store) Memory() (floor kv.Moment, forgot map[uint16]kv.Moment) {
	t := &s.times
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.floor, maps.Clone(t.forgot)
}

// Changed lists the leaves of a partition, from one on, in which records may have changed after a
// moment. It reads memory only.
func (s *Store) Changed(partition uint16, from uint8, since kv.Moment) (leaves []uint8) {
	t := &s.times
	t.mu.RLock()
	defer t.mu.RUnlock()
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	if len(s.trees.of(partition)) == 0 {
		return nil
	}
	for leaf := int(from); leaf < merkle.Leaves; leaf++ {
		if newest := t.newestOf(partition, uint8(leaf)); newest != 0 && newest <= since {
			continue
		}
		if _, empty := s.trees.countLeaf(partition, uint8(leaf)); !empty {
			leaves = append(leaves, uint8(leaf))
		}
	}
	return leaves
}

func (t *times) newestOf(partition uint16, leaf uint8) kv.Moment {
	if int(partition) >= len(t.newest) || t.newest[partition] == nil {
		return 0
	}
	return t.newest[partition][leaf]
}

// ScanNews calls fn with the records of a leaf that have changed after a moment, of keys of a bucket with a
// prefix. Records without a moment count as changed at the floor.
func (s *Store) ScanNews(partition uint16, leaf uint8, bucket, prefix string, since kv.Moment, fn func(kv.News) error) error {
	t := &s.times
	t.mu.RLock()
	floor, newest := t.floor, t.newestOf(partition, leaf)
	t.mu.RUnlock()
	last := kv.Moment(1)
	from, to := leafRange(partition, leaf)
	d, err := scanReadable(s, from, to, decodeNews, func(at address, n news) error {
		last = max(last, n.At, floor)
		if n.At = max(n.At, floor); n.At <= since {
			return nil
		}
		if at.slot.Key.Bucket != bucket || !strings.HasPrefix(at.slot.Key.Name, prefix) {
			return nil
		}
		n.Key, n.Digest = at.slot.Key, kv.Digest(at.slot.Key, n.canonical)
		return fn(n.News)
	})
	if err == nil && len(d.keys) == 0 && newest == 0 {
		t.learn(partition, leaf, last)
	}
	return err
}

// learn notes the last change of a leaf, unless there was one since it was read.
func (t *times) learn(partition uint16, leaf uint8, last kv.Moment) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if at := t.leaf(partition, leaf); *at == 0 {
		*at = last
	}
}

type news struct {
	kv.News

	canonical []byte
}

func decodeNews(payload []byte) (news, error) {
	d, err := decodeOutlined(payload)
	return news{kv.News{At: kv.MineOf(payload).At, NMax: d.record.NMax, Clock: slices.Clip(d.record.Clock)}, d.canonical}, err
}
