package storage

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/merkle"
)

// journal is how the trees survive. Each transaction that writes records of the
// node's own carries one entry with the deltas of exactly these records, so
// that both are lost or neither. Entries are numbered without gaps. A
// [checkpoint] now and then writes the trees as pages and deletes the entries
// that the pages contain. When the store is opened, the entries are replayed
// onto the pages.
//
// A crash may take any of the transactions that were not synced. Deltas commute,
// but a record that was written twice may have lost the first of the two alone:
// the second delta then starts from a digest that the tree never held. So, if
// an entry is missing that is followed by others, the leaves that those others
// touch, and only they, are made anew from the records. For that each
// transaction that writes a record has an entry, and lists the leaf, whether its
// digest changes or not.
//
// Only the committing goroutine touches it.
type journal struct {
	first, next    uint64 // entries from first on and before next may be there
	entries, bytes int    // since the last checkpoint began
	under          *checkpoint
	junk           [][]byte // damaged keys that go with the next checkpoint
}

// checkpoint is the writing of pages, which goes along with the updates: a part in each
// round's transaction, and syncs beside them. Its pages hold the trees of the moment at
// which it began, and are written once all entries up to then are durable, so that no page
// ever contains what a crash may take. Once the pages are synced, the mark says up to where
// entries are needed no more, and those are deleted. Whatever part of this a crash takes,
// pages and entries still make the trees: each page says which entries it contains, and no
// entry goes before all pages are durable.
type checkpoint struct {
	upto  uint64 // the last entry that the pages contain
	trees []frozen
	stage stage
	asked stage // a sync was asked for that leads there
}

// stage is what a checkpoint does next.
type stage uint8

const (
	syncEntries stage = iota
	writePages
	syncPages
	deleteEntries
)

// What a checkpoint adds to a round at least.
const (
	checkpointBytes   = 32 << 10
	checkpointDeletes = 64
)

// pagesBeside returns up to how many bytes pages are added to a batch of that size, where
// one transaction takes most: as much as the round writes itself. The last page may go
// beyond that.
func pagesBeside(batch, most int) int { return min(max(checkpointBytes, batch), most/2) }

// maxEntryDeltas bounds the deltas of one entry, except for those of a single
// step.
const maxEntryDeltas = 8 << 10

// markAddress is where the number of the last entry is that pages made
// superfluous.
var markAddress = address{space: spaceStore, name: "trees"}

// deltasSize returns what the entry with n deltas counts towards a batch, at
// most.
func deltasSize(n int) int {
	if n == 0 {
		return 0
	}
	return opOverhead + 16 + envelopeBytes + merkle.MaxDeltasHeader + n*merkle.MaxDeltaBytes
}

// entry returns the operation that writes the next entry.
func (j *journal) entry(deltas []merkle.Delta) Op {
	key := journalAddress(j.next).bytes()
	envelope := newEnvelope(merkle.MaxDeltasHeader + len(deltas)*merkle.MaxDeltaBytes)
	return Op{Key: key, Value: Seal(key, merkle.AppendDeltas(envelope, deltas))}
}

// wrote notes that the next entry, with n deltas, is committed.
func (j *journal) wrote(n int) {
	j.next++
	j.entries++
	j.bytes += n * merkle.MaxDeltaBytes
}

// full reports whether as much was written since the last checkpoint began as the options
// want to see replayed.
func (j *journal) full(o *Options) bool {
	return j.entries >= o.JournalLen || j.bytes >= o.JournalBytes
}

// checkpoint begins one after a round if it is due, and has the disk sync for it.
func (s *Store) checkpoint() {
	if s.counts.failed.Load() {
		return
	}
	if s.journal.under == nil && s.journal.full(&s.opts) {
		s.beginCheckpoint()
	}
	if c := s.journal.under; c != nil && c.syncs() {
		s.syncFor(c)
	}
}

// checkpointAll makes whole checkpoints until the journal is empty.
func (s *Store) checkpointAll() error {
	for {
		r := round{s: s}
		c := s.journal.under
		switch {
		case c == nil && s.journal.first == s.journal.next && !s.trees.dirty():
			return nil
		case c == nil:
			s.beginCheckpoint()
		case c.syncs():
			r.flush(true)
			c.stage++
		default:
			r.carry()
		}
		if r.err != nil {
			return r.err
		}
	}
}

// lastCheckpoint leaves nothing to be replayed. If that cannot be, the entries
// are still there. The error says that the disk failed.
func (s *Store) lastCheckpoint() error {
	if s.counts.failed.Load() {
		return nil
	}
	err := s.checkpointAll()
	if errors.Is(err, ErrDiskFull) || errors.Is(err, ErrClosed) {
		return nil
	}
	return err
}

// beginCheckpoint freezes the trees between two rounds.
func (s *Store) beginCheckpoint() {
	j := &s.journal
	j.under = &checkpoint{upto: j.next - 1, trees: s.trees.freeze()}
	j.entries, j.bytes = 0, 0
}

// syncs reports whether a checkpoint waits until what it wrote is durable.
func (c *checkpoint) syncs() bool { return c.stage == syncEntries || c.stage == syncPages }

// syncFor moves a checkpoint on once all that is committed is durable.
func (s *Store) syncFor(c *checkpoint) {
	next := c.stage + 1
	switch {
	case !s.unsynced:
		c.stage = next
	case s.aside.engine == nil:
		r := round{s: s}
		if r.flush(true); r.err != nil {
			_ = s.fail(r.err) // whoever comes next is told
			return
		}
		c.stage = next
	case c.asked != next:
		c.asked = next
		s.aside.waiting = append(s.aside.waiting, func(err error) {
			if err == nil {
				c.stage = max(c.stage, next)
			}
		})
	}
}

// carry commits a part of what a checkpoint writes, together with what the round has to
// commit.
func (r *round) carry() {
	c := r.s.journal.under
	if c == nil || c.syncs() || r.err != nil {
		return
	}
	var done func()
	if c.stage == writePages {
		done = r.addPages(c)
	} else {
		done = r.deleteEntries(c)
	}
	if r.flush(r.sync); r.err == nil {
		done()
	}
}

// addPages adds some pages to the batch. What it returns is to be called once they are
// committed.
func (r *round) addPages(c *checkpoint) (done func()) {
	var pages []Op
	for n, most := 0, pagesBeside(r.batch.Size(), r.s.engine.MaxBatch()); n < most && len(pages) < len(c.trees); {
		page := c.trees[len(pages)].page(c.upto)
		pages, n = append(pages, page), n+page.size()
	}
	r.makeRoom(opsSize(pages))
	r.batch.add(pages...)
	return func() {
		if c.trees = c.trees[len(pages):]; len(c.trees) == 0 {
			c.stage = syncPages
		}
	}
}

// deleteEntries has the batch set the mark and delete some entries that the pages contain.
// What it returns is to be called once that is committed.
func (r *round) deleteEntries(c *checkpoint) (done func()) {
	j := &r.s.journal
	key := markAddress.bytes()
	ops := []Op{{Key: key, Value: Seal(key, binary.AppendUvarint(newEnvelope(binary.MaxVarintLen64), c.upto))}}
	for _, damaged := range j.junk {
		ops = append(ops, Op{Key: damaged, Delete: true})
	}
	to := min(j.first+checkpointDeletes, c.upto+1)
	for number := j.first; number < to; number++ {
		ops = append(ops, Op{Key: journalAddress(number).bytes(), Delete: true})
	}
	r.makeRoom(opsSize(ops))
	r.batch.add(ops...)
	return func() {
		j.first, j.junk = to, nil
		if j.first > c.upto {
			j.under = nil
		}
	}
}

// frozen is a tree as it was at one moment.
type frozen struct {
	id     merkle.ID
	leaves *merkle.Tree
}

// A page is the number of the last entry that it contains, then the tree.
func (f frozen) page(upto uint64) Op {
	key := pageAddress(f.id).bytes()
	envelope := binary.AppendUvarint(newEnvelope(4<<10), upto)
	return Op{Key: key, Value: Seal(key, merkle.AppendTree(envelope, f.leaves))}
}

func decodePage(payload []byte) (upto uint64, t merkle.Tree, err error) {
	r := wire.NewReader(payload)
	upto = r.Uvarint()
	if err := r.Err(); err != nil {
		return 0, merkle.Tree{}, fmt.Errorf("page: %w", err)
	}
	t, err = merkle.DecodeTree(r.Rest())
	return upto, t, err
}

func decodeMark(payload []byte) (uint64, error) {
	r := wire.NewReader(payload)
	upto := r.Uvarint()
	return upto, r.Close()
}
