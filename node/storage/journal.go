package storage

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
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
	checkpoint     *checkpoint
	damagedKeys    [][]byte // damaged keys that go with the next checkpoint
}

// checkpoint is the writing of pages, which goes along with the updates: a part in each
// round's transaction, and syncs beside them. Its pages hold the trees of the moment at
// which it began, and are written once all entries up to then are durable, so that no page
// ever contains what a crash may take. Once the pages are synced, the mark says up to where
// entries are needed no more, and those are deleted. Whatever part of this a crash takes,
// pages and entries still make the trees: each page says which entries it contains, and no
// entry goes before all pages are durable.
type checkpoint struct {
	lastEntry uint64 // the last entry that the pages contain
	trees     []frozenTree
	stage     checkpointStage
	requested checkpointStage // a sync was asked for that leads there
}

// checkpointStage is what a checkpoint does next.
type checkpointStage uint8

const (
	syncEntries checkpointStage = iota
	writePages
	syncPages
	deleteEntries
)

// What a checkpoint adds to a round at least.
const (
	checkpointBytes   = 32 << 10
	checkpointDeletes = 64
)

// pageBudget returns up to how many bytes pages are added to a batch of that size, where
// one transaction takes most: as much as the round writes itself. The last page may go
// beyond that.
func pageBudget(batch, limit int) int { return min(max(checkpointBytes, batch), limit/2) }

// maxEntryDeltas bounds the deltas of one entry, except for those of a single
// step.
const maxEntryDeltas = 8 << 10

// journalMarkAddress is where the number of the last entry is that pages made
// superfluous.
var journalMarkAddress = keys.Address{Space: keys.SpaceStore, Name: "trees"}

// deltasSize returns what the entry with n deltas counts towards a batch, at
// most.
func deltasSize(n int) int {
	if n == 0 {
		return 0
	}
	return engine.OpOverhead + 16 + keys.EnvelopeBytes + merkle.MaxDeltasHeader + n*merkle.MaxDeltaBytes
}

// nextEntryOp returns the operation that writes the next entry.
func (j *journal) nextEntryOp(deltas []merkle.Delta) engine.Op {
	key := keys.JournalAddress(j.next).Bytes()
	envelope := keys.NewEnvelope(merkle.MaxDeltasHeader + len(deltas)*merkle.MaxDeltaBytes)
	return engine.Op{Key: key, Value: keys.Seal(key, merkle.AppendDeltas(envelope, deltas))}
}

// entryCommitted notes that the next entry, with n deltas, is committed.
func (j *journal) entryCommitted(n int) {
	j.next++
	j.entries++
	j.bytes += n * merkle.MaxDeltaBytes
}

// needsCheckpoint reports whether as much was written since the last checkpoint began as the options
// want to see replayed.
func (j *journal) needsCheckpoint(o *Options) bool {
	return j.entries >= o.JournalLen || j.bytes >= o.JournalBytes
}

// maybeCheckpoint begins one after a round if it is due, and has the disk sync for it.
func (s *Store) maybeCheckpoint() {
	if s.counts.failed.Load() {
		return
	}
	if s.journal.checkpoint == nil && s.journal.needsCheckpoint(&s.opts) {
		s.beginCheckpoint()
	}
	if c := s.journal.checkpoint; c != nil && c.needsSync() {
		s.syncCheckpoint(c)
	}
}

// checkpointAll makes whole checkpoints until the journal is empty.
func (s *Store) checkpointAll() error {
	for {
		r := round{s: s}
		c := s.journal.checkpoint
		switch {
		case c == nil && s.journal.first == s.journal.next && !s.trees.isDirty():
			return nil
		case c == nil:
			s.beginCheckpoint()
		case c.needsSync():
			r.flush(true)
			c.stage++
		default:
			r.advanceCheckpoint()
		}
		if r.err != nil {
			return r.err
		}
	}
}

// finalCheckpoint leaves nothing to be replayed. If that cannot be, the entries
// are still there. The error says that the disk failed.
func (s *Store) finalCheckpoint() error {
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
	j.checkpoint = &checkpoint{lastEntry: j.next - 1, trees: s.trees.freezeDirty()}
	j.entries, j.bytes = 0, 0
}

// needsSync reports whether a checkpoint waits until what it wrote is durable.
func (c *checkpoint) needsSync() bool { return c.stage == syncEntries || c.stage == syncPages }

// syncCheckpoint moves a checkpoint on once all that is committed is durable.
func (s *Store) syncCheckpoint(c *checkpoint) {
	next := c.stage + 1
	switch {
	case !s.unsynced:
		c.stage = next
	case s.asyncSync.engine == nil:
		r := round{s: s}
		if r.flush(true); r.err != nil {
			_ = s.handleCommitError(r.err) // whoever comes next is told
			return
		}
		c.stage = next
	case c.requested != next:
		c.requested = next
		s.asyncSync.waiting = append(s.asyncSync.waiting, func(err error) {
			if err == nil {
				c.stage = max(c.stage, next)
			}
		})
	}
}

// advanceCheckpoint commits a part of what a checkpoint writes, together with what the round has to
// commit.
func (r *round) advanceCheckpoint() {
	c := r.s.journal.checkpoint
	if c == nil || c.needsSync() || r.err != nil {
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
	var pages []engine.Op
	for n, limit := 0, pageBudget(r.batch.Size(), r.s.engine.MaxBatch()); n < limit && len(pages) < len(c.trees); {
		page := c.trees[len(pages)].pageOp(c.lastEntry)
		pages, n = append(pages, page), n+page.Size()
	}
	r.makeRoom(opsSize(pages))
	r.batch.Add(pages...)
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
	key := journalMarkAddress.Bytes()
	ops := []engine.Op{{Key: key, Value: keys.Seal(key, binary.AppendUvarint(keys.NewEnvelope(binary.MaxVarintLen64), c.lastEntry))}}
	for _, damaged := range j.damagedKeys {
		ops = append(ops, engine.Op{Key: damaged, Delete: true})
	}
	to := min(j.first+checkpointDeletes, c.lastEntry+1)
	for number := j.first; number < to; number++ {
		ops = append(ops, engine.Op{Key: keys.JournalAddress(number).Bytes(), Delete: true})
	}
	r.makeRoom(opsSize(ops))
	r.batch.Add(ops...)
	return func() {
		j.first, j.damagedKeys = to, nil
		if j.first > c.lastEntry {
			j.checkpoint = nil
		}
	}
}

// frozenTree is a tree as it was at one moment.
type frozenTree struct {
	id     merkle.ID
	leaves *merkle.Tree
}

// A pageOp is the number of the last entry that it contains, then the tree.
func (f frozenTree) pageOp(lastEntry uint64) engine.Op {
	key := keys.PageAddress(f.id).Bytes()
	envelope := binary.AppendUvarint(keys.NewEnvelope(4<<10), lastEntry)
	return engine.Op{Key: key, Value: keys.Seal(key, merkle.AppendTree(envelope, f.leaves))}
}

func decodePage(payload []byte) (lastEntry uint64, t merkle.Tree, err error) {
	r := wire.NewReader(payload)
	lastEntry = r.Uvarint()
	if err := r.Err(); err != nil {
		return 0, merkle.Tree{}, fmt.Errorf("page: %w", err)
	}
	t, err = merkle.DecodeTree(r.Rest())
	return lastEntry, t, err
}

func decodeJournalMark(payload []byte) (uint64, error) {
	r := wire.NewReader(payload)
	lastEntry := r.Uvarint()
	return lastEntry, r.Close()
}
