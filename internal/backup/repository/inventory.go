package repository

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// inventory lists the records that a partition has in a follower's latest restore point.
//
// A follower normally needs only a partition's Merkle tree, because each point equals a snapshot. While some records are
// [backup.Unread], the point keeps their earlier state, and so differs from every snapshot. The follower must then work out for itself
// which records a snapshot removes, and what the point's tree becomes. The resulting segments are ordinary ones.
//
// The lists only grow at their heads, so a capture can change a copy of an inventory, and abandon it after a failure.
type inventory struct {
	file   *inventoryFile
	leaves leafLists
	// unread is the rule for which the remaining fields hold.
	unread backup.Unread
	// source is the tree of a state that agrees with the point in all records that are not unread. The nodes list changes from it.
	source merkle.Tree
	kept   backup.Kept
}

// leafLists holds, by Merkle leaf, the offset of the newest entry in an inventoryFile plus one, or 0 if the leaf has none.
type leafLists [merkle.Leaves]int64

// listedRecord is an entry of an inventory. The digest 0 stands for a removal.
type listedRecord struct {
	digest uint64
	n      int
}

// inventoryFile holds linked lists of entries, newest first. It is safe for concurrent use. The partitions that share it stop needing
// it at different times, so closing it is left to the garbage collector.
type inventoryFile struct {
	mu      sync.Mutex
	scratch *ScratchFile
}

func (f *inventoryFile) addEntry(lists *leafLists, key kv.Key, r listedRecord) error {
	head := &lists[key.Leaf()]
	entry := binary.BigEndian.AppendUint64(binary.AppendUvarint(nil, uint64(*head)), r.digest)
	f.mu.Lock()
	defer f.mu.Unlock()
	*head = f.scratch.Size() + 1
	return f.scratch.Append(kv.AppendKey(append(entry, byte(r.n)), key))
}

// readList returns the newest entry of each key in a list, and the length of the list.
func (f *inventoryFile) readList(head int64) (records map[kv.Key]listedRecord, length int, err error) {
	records = make(map[kv.Key]listedRecord)
	for ; head != 0; length++ {
		entry, _, err := f.scratch.ReadEntry(head - 1)
		if err != nil {
			return nil, 0, err
		}
		rd := wire.NewReader(entry)
		head = int64(rd.Uvarint())
		r, key := listedRecord{digest: rd.Uint64(), n: int(rd.Byte())}, kv.ReadKey(rd)
		if _, hasNewer := records[key]; !hasNewer {
			records[key] = r
		}
	}
	return records, length, nil
}

// loadInventories reads the inventories of some partitions from a chain's last backup and the segments after it.
func (v *Repository) loadInventories(ctx context.Context, chain string, partitions []int) (map[int]*inventory, error) {
	scratch, err := NewScratchFile()
	if err != nil {
		return nil, err
	}
	l := inventoryLoader{repo: v, loaded: make(map[int]*inventory)}
	file := &inventoryFile{scratch: scratch}
	for _, p := range partitions {
		l.loaded[p] = &inventory{file: file}
	}
	if err := l.readChain(ctx, chain); err != nil {
		scratch.Close()
		return nil, err
	}
	return l.loaded, nil
}

type inventoryLoader struct {
	repo   *Repository
	space  backup.Space
	loaded map[int]*inventory
	err    error // the first failure to add an entry
}

func (l *inventoryLoader) readChain(ctx context.Context, chain string) error {
	all, err := l.repo.List(ctx)
	if err != nil {
		return err
	}
	last := FindLast(all, func(m *backup.Manifest) bool { return m.Chain != nil && m.Chain.Chain == chain })
	if last < 0 {
		return fmt.Errorf("%w: the backup of chain %s", ErrNoFile, chain)
	}
	base := all[last].Manifest
	l.space = base.Space()
	for _, s := range base.Spans {
		if !slices.ContainsFunc(partitionRange(s.First, s.Last), func(p int) bool { return l.loaded[p] != nil }) {
			continue
		}
		err := l.repo.scanIndex(ctx, s, func(backup.Pack) {}, func(e backup.Entry) {
			n, _ := e.Replication()
			l.addRecord(e.Key, e.Digest, func() int { return n })
		})
		// As in a fold, a lost index is harmless if the segments have replaced all its records. Otherwise applyRule fails.
		if err != nil && !IsLost(err) {
			return err
		}
	}
	chains, err := l.repo.listSegments(ctx, chain)
	if err != nil {
		return err
	}
	for file, err := range l.repo.loadSegments(ctx, History{chains: chains}.findSuccessors(base)) {
		if err == nil {
			err = expandSegment(file.data, l.space, func(s *backup.Segment, records *backup.Reader) error {
				return l.applySegment(ctx, s, records)
			})
		}
		if err != nil {
			return file.explainError(err)
		}
	}
	return l.err
}

func (l *inventoryLoader) applySegment(ctx context.Context, s *backup.Segment, records *backup.Reader) error {
	s.Changes = slices.DeleteFunc(s.Changes, func(c backup.PartChange) bool { return l.loaded[c.Partition] == nil })
	for _, c := range s.Changes {
		for _, leaf := range c.Replaced {
			l.loaded[c.Partition].leaves[leaf] = 0
		}
	}
	add := func(r backup.Record) error {
		l.addRecord(r.Key, r.Digest, r.ParseN)
		return l.err
	}
	if err := records.VisitSent(add); err != nil {
		return err
	}
	return l.repo.readSegmentPacks(ctx, s, l.space, add)
}

func (l *inventoryLoader) addRecord(key kv.Key, digest uint64, parseN func() int) {
	if x := l.loaded[l.space.Partition(key)]; x != nil && l.err == nil {
		l.err = x.file.addEntry(&x.leaves, key, listedRecord{digest, parseN()})
	}
}

// applyRule returns the inventory for another rule, after checking it against the point's tree.
func (x *inventory) applyRule(unread backup.Unread, point *merkle.Tree) (*inventory, error) {
	out := &inventory{file: x.file, leaves: x.leaves, unread: unread}
	var whole merkle.Tree
	for _, head := range x.leaves {
		records, _, err := x.file.readList(head)
		if err != nil {
			return nil, err
		}
		for key, r := range records {
			if r.digest == 0 {
				continue
			}
			added := merkle.Added(merkle.ID{}, key.Leaf(), r.digest)
			if whole.Apply(added); unread.HasRecord(key, r.n) {
				out.noteUnread(key)
			} else {
				out.source.Apply(added)
			}
		}
	}
	if whole != *point {
		return nil, fmt.Errorf("%w: the stored restore points lack some of the partition's records", backup.ErrDamaged)
	}
	return out, nil
}

func (x *inventory) noteUnread(key kv.Key) {
	x.kept.Any, x.kept.HasOwnN = true, x.kept.HasOwnN || !x.unread.HasBucket(key.Bucket)
}

// inventoryUpdate takes a copy of an inventory to a new snapshot.
type inventoryUpdate struct {
	inventory

	received leafLists // the records and removals that the node has sent
}

// receiveRecord notes a record or removal from the snapshot, and reports whether the segment must store it. Removals wait for
// finishLeaf, which knows the earlier state.
func (u *inventoryUpdate) receiveRecord(r backup.Record, n int) (store bool, err error) {
	store = r.Digest != 0 && !u.unread.HasRecord(r.Key, n)
	return store, u.file.addEntry(&u.received, r.Key, listedRecord{r.Digest, n})
}

// applyReceived applies the received records to the inventory and to the point's tree, and calls remove with each record that
// the point loses. whole lists the leaves of which the node has sent all records.
func (u *inventoryUpdate) applyReceived(point *merkle.Tree, whole []uint8, remove func(kv.Key) error) error {
	for i, head := range u.received {
		if isWhole := slices.Contains(whole, uint8(i)); isWhole || head != 0 {
			if err := u.finishLeaf(point, uint8(i), isWhole, remove); err != nil {
				return err
			}
		}
	}
	return nil
}

func (u *inventoryUpdate) finishLeaf(point *merkle.Tree, leaf uint8, isWhole bool, remove func(kv.Key) error) error {
	records, length, err := u.file.readList(u.leaves[leaf])
	if err != nil {
		return err
	}
	received, _, err := u.file.readList(u.received[leaf])
	if err != nil {
		return err
	}
	changes := u.selectChanges(records, received, isWhole)
	for _, key := range slices.SortedFunc(maps.Keys(changes), kv.Key.Compare) { // the order of the removals affects the segment's name
		if records[key] = changes[key]; changes[key].digest == 0 {
			if err := remove(key); err != nil {
				return err
			}
		}
	}
	maps.DeleteFunc(records, func(_ kv.Key, r listedRecord) bool { return r.digest == 0 })
	if length > 2*len(records) { // the list of a busy leaf would otherwise take ever longer to read
		u.leaves[leaf], changes = 0, records
	}
	for key, r := range changes {
		if err := u.file.addEntry(&u.leaves, key, r); err != nil {
			return err
		}
	}
	point[leaf] = merkle.Leaf{}
	for _, r := range records {
		point.Apply(merkle.Added(merkle.ID{}, leaf, r.digest))
	}
	return nil
}

// selectChanges returns the received changes of one leaf that apply to the point, given the leaf's earlier records.
func (u *inventoryUpdate) selectChanges(earlier, received map[kv.Key]listedRecord, isWhole bool) map[kv.Key]listedRecord {
	changes := make(map[kv.Key]listedRecord)
	for key, r := range received {
		switch {
		case r.digest == 0:
		case u.unread.HasRecord(key, r.n): // it comes from a minority of its replicas, and may be older than the point's
			u.noteUnread(key)
		case r != earlier[key]:
			changes[key] = r
		}
	}
	for key, old := range earlier {
		r, isReceived := received[key]
		isAbsent := r.digest == 0 && (isReceived || isWhole)
		if isAbsent && old.digest != 0 && !u.unread.HasRecord(key, old.n) {
			changes[key] = listedRecord{}
		}
	}
	return changes
}
