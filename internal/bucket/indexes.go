package bucket

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/index"
)

// ErrNoIndex means that a bucket has no index with the given name.
var ErrNoIndex = errors.New("no such index")

// maxDroppedIndexes limits the IDs that a bucket keeps of its dropped indexes. Merging ignores it.
const maxDroppedIndexes = 4096

// indexSet holds the secondary indexes of one bucket, and is immutable. It merges independently of the bucket's properties, so
// that no change of those can drop or revive an index.
type indexSet struct {
	live    []index.Definition // sorted by name, and then by ID
	dropped []index.ID         // sorted
	// inUse is live with only the first definition of each name. There are several after concurrent creations.
	inUse []index.Definition
	// stages has the stage of each live unique index that is past [index.Building]. enforced lists those that are in use.
	stages   map[index.ID]index.Stage
	enforced []index.Definition
}

// EnforcedIndexes returns the unique indexes that every write must obey. The caller must not modify them.
func (e Entry) EnforcedIndexes() []index.Definition {
	if e.indexes == nil {
		return nil
	}
	return e.indexes.enforced
}

// HasUniqueIndex reports whether the bucket has a unique index, at any stage.
func (e Entry) HasUniqueIndex() bool {
	return slices.ContainsFunc(e.Indexes(), func(d index.Definition) bool { return d.Unique })
}

// StageOf returns the stage of one of the bucket's unique indexes.
func (e Entry) StageOf(id index.ID) index.Stage {
	if e.indexes == nil {
		return index.Building
	}
	return e.indexes.stages[id]
}

// AdvanceIndex raises the stage of a unique index, unless it was dropped.
func (t Table) AdvanceIndex(d index.Definition, to index.Stage) Table {
	e, _ := t.Get(d.Bucket)
	if e.indexes == nil {
		return t
	}
	e.indexes = e.indexes.merge(&indexSet{stages: map[index.ID]index.Stage{d.ID: to}})
	return t.withEntry(d.Bucket, e)
}

// Indexes returns the bucket's secondary indexes, sorted by name. The caller must not modify them.
func (e Entry) Indexes() []index.Definition {
	if e.indexes == nil {
		return nil
	}
	return e.indexes.inUse
}

// FindIndex returns the index with the given name. The error matches [ErrNoIndex].
func (e Entry) FindIndex(name string) (index.Definition, error) {
	for _, d := range e.Indexes() {
		if d.Name == name {
			return d, nil
		}
	}
	return index.Definition{}, fmt.Errorf("%w: the bucket has no index %q; see starling index list", ErrNoIndex, name)
}

// Indexes returns the secondary indexes of all buckets, sorted by ID.
func (t Table) Indexes() (all []index.Definition) {
	for _, e := range t.entries {
		all = append(all, e.Indexes()...)
	}
	slices.SortFunc(all, func(a, b index.Definition) int { return cmp.Compare(a.ID, b.ID) })
	return all
}

// CreateIndex adds an index to an existing bucket, unless the bucket already has it. It assigns an ID that depends only on the
// definition and the dropped indexes, so nodes that create the same index concurrently agree on it.
func (t Table) CreateIndex(d index.Definition) (Table, error) {
	e, _ := t.Get(d.Bucket)
	s := cmp.Or(e.indexes, new(indexSet))
	existing, err := e.FindIndex(d.Name)
	existing.ID, d.ID = 0, 0
	switch {
	case d.Unique && (!e.HasHomes || !t.Has(d.Bucket)):
		return t, fmt.Errorf("%w: a unique index requires a linearizable bucket; run %s",
			ErrRefused, shell.Command("starling bucket set %s --home", d.Bucket))
	case !t.Has(d.Bucket):
		return t, ErrUnknown
	case existing == d:
		return t, nil
	case err == nil:
		return t, fmt.Errorf("%w: its index %s has another definition; drop that index, or choose another name", ErrRefused, d.Name)
	case len(s.inUse) >= index.MaxPerBucket:
		return t, fmt.Errorf("%w: it has the maximum of %d indexes; drop one", ErrRefused, index.MaxPerBucket)
	case len(s.dropped) >= maxDroppedIndexes:
		return t, fmt.Errorf("%w: it has had the maximum of %d indexes; use another bucket", ErrRefused, maxDroppedIndexes)
	case len(t.Append(nil)) > MaxBytes:
		return t, fmt.Errorf("%w: the bucket table is full; drop an index of another bucket", ErrRefused)
	}
	for d.ID == 0 || slices.Contains(s.dropped, d.ID) {
		d.ID = index.ID(xxhash.Sum64(index.Append(nil, d)))
	}
	e.indexes = s.merge(&indexSet{live: []index.Definition{d}})
	return t.withEntry(d.Bucket, e), nil
}

// DropIndex removes an index. Only its ID remains. The error matches [ErrNoIndex].
func (t Table) DropIndex(bucket, name string) (Table, error) {
	e, _ := t.Get(bucket)
	if _, err := e.FindIndex(name); err != nil {
		return t, err
	}
	e.indexes = e.indexes.drop(func(d index.Definition) bool { return d.Name == name })
	return t.withEntry(bucket, e), nil
}

func (s *indexSet) drop(isDropped func(index.Definition) bool) *indexSet {
	if s == nil {
		return nil
	}
	var change indexSet
	for _, d := range s.live {
		if isDropped(d) {
			change.dropped = append(change.dropped, d.ID)
		}
	}
	return s.merge(&change)
}

func (s *indexSet) merge(o *indexSet) *indexSet {
	if s == nil || o == nil {
		return cmp.Or(s, o)
	}
	out := &indexSet{live: slices.Concat(s.live, o.live), dropped: slices.Concat(s.dropped, o.dropped)}
	slices.Sort(out.dropped)
	out.dropped = slices.Compact(out.dropped)
	out.live = slices.DeleteFunc(out.live, func(d index.Definition) bool { return slices.Contains(out.dropped, d.ID) })
	slices.SortFunc(out.live, func(a, b index.Definition) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), bytes.Compare(index.Append(nil, a), index.Append(nil, b)))
	})
	out.live = slices.Compact(out.live)
	out.inUse = slices.CompactFunc(slices.Clone(out.live), func(a, b index.Definition) bool { return a.Name == b.Name })
	for _, d := range out.live {
		if stage := max(s.stages[d.ID], o.stages[d.ID]); stage != index.Building {
			if out.stages == nil {
				out.stages = make(map[index.ID]index.Stage)
			}
			if out.stages[d.ID] = stage; slices.Contains(out.inUse, d) {
				out.enforced = append(out.enforced, d)
			}
		}
	}
	return out
}

// append encodes the set, which may be nil.
//
// Release 0.8 sees only sets without live indexes, and treats them as unknown properties. As with a [linkSet], a merge of such
// sets must never lower the encoding, so it begins with their number in a fixed width.
func (s *indexSet) append(dst []byte) []byte {
	if dst = wire.AppendBool(dst, s != nil); s == nil {
		return dst
	}
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(s.dropped)))
	for _, id := range s.dropped {
		dst = binary.BigEndian.AppendUint64(dst, uint64(id))
	}
	return wire.AppendList(dst, s.live, func(dst []byte, d index.Definition) []byte {
		if dst = index.Append(dst, d); d.Unique {
			dst = append(dst, byte(s.stages[d.ID]))
		}
		return dst
	})
}

func readIndexes(rd *wire.Reader) *indexSet {
	if rd.Err() != nil || rd.Len() == 0 || !rd.Bool() {
		return nil
	}
	s := indexSet{stages: make(map[index.ID]index.Stage)}
	for n := rd.Uint16(); n > 0 && rd.Err() == nil; n-- {
		s.dropped = append(s.dropped, index.ID(rd.Uint64()))
	}
	s.live = wire.ReadList(rd, index.MinDefinitionBytes, maxEntries, func() index.Definition {
		d := index.Read(rd)
		if d.Unique {
			s.stages[d.ID] = index.Stage(rd.Byte())
			rd.RejectIf(s.stages[d.ID] > index.Verified)
		}
		return d
	})
	return s.merge(new(indexSet)) // sorts the lists
}
