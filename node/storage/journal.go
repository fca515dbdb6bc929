package storage

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// journal logs changes to the in-memory Merkle trees, so that Open can restore the trees after a crash. Each
// transaction that writes local records also writes one numbered journal entry with the resulting tree
// changes. A crash therefore loses both or neither. From time to time a [checkpoint] saves the whole trees
// and deletes the old entries. Open loads the saved trees and replays the remaining entries.
//
// A crash may lose any unsynced transaction, which leaves a gap in the entry numbers. Entries after a gap are
// unsafe to replay, because they may build on a lost write. Open instead recomputes every leaf that those
// entries mention from the stored records. For that reason an entry lists the leaf of every written record,
// even if the record's digest is unchanged.
//
// Only the commit goroutine uses the journal.
type journal struct {
	first, next    uint64 // the journal entries on disk have numbers in [first, next)
	entries, bytes int    // number and total size of the journal entries written since the last checkpoint began
	checkpoint     *checkpoint
	damagedKeys    [][]byte // storage keys of damaged entries, which the next checkpoint deletes
}

// checkpoint is a running job that saves the changed Merkle trees to disk, so that old [journal] entries can
// be deleted. It does not block writes: it adds a little work to each commit, and syncs in the background.
//
// It takes a snapshot of the trees, and then proceeds in three steps:
//
//  1. Sync the journal, so that the snapshot contains no write that a crash can lose.
//  2. Write and sync the trees. Each saved tree (a page) names the last journal entry that it includes.
//  3. Record the number of that entry, and delete the entries up to it.
//
// A crash at any step is safe, because no entry is deleted until all trees are durable.
type checkpoint struct {
	lastEntry uint64 // number of the last journal entry that the checkpointed trees include
	trees     []frozenTree
	stage     checkpointStage
	requested checkpointStage // checkpoint stage to enter when the pending background sync finishes
}

// checkpointStage is the next action of a checkpoint.
type checkpointStage uint8

const (
	syncEntries checkpointStage = iota
	writePages
	syncPages
	deleteEntries
)

// A checkpoint saves the Merkle trees a little at a time, along with each batch of writes. One portion writes
// about checkpointBytes (more with a large batch), or deletes up to checkpointDeletes old journal entries.
const (
	checkpointBytes   = 32 << 10
	checkpointDeletes = 64
)

// pageBudget returns how many bytes of Merkle trees may be saved to disk along with one batch of writes. The
// budget grows with the batch's size, up to half of the transaction size limit. The last tree written may
// exceed it.
func pageBudget(batch, limit int) int { return min(max(checkpointBytes, batch), limit/2) }

// maxEntryDeltas limits the number of Merkle tree changes in one journal entry. The changes of one atomic
// [Step] are never split, and may exceed it.
const maxEntryDeltas = 8 << 10

// journalMarkAddress is where the store saves the journal mark: the number of the last journal entry that all
// checkpointed Merkle trees include.
var journalMarkAddress = keys.Address{Space: keys.SpaceStore, Name: "trees"}

// deltasSize returns an upper bound of the bytes that a journal entry with n deltas adds to a batch.
func deltasSize(n int) int {
	if n == 0 {
		return 0
	}
	return engine.OpOverhead + 16 + keys.EnvelopeBytes + merkle.MaxDeltasHeader + n*merkle.MaxDeltaBytes
}

// nextEntryOp returns the operation that writes the next journal entry.
func (j *journal) nextEntryOp(deltas []merkle.Delta) engine.Op {
	key := keys.JournalAddress(j.next).Bytes()
	envelope := keys.NewEnvelope(merkle.MaxDeltasHeader + len(deltas)*merkle.MaxDeltaBytes)
	return engine.Op{Key: key, Value: keys.Seal(key, merkle.AppendDeltas(envelope, deltas))}
}

// entryCommitted advances the journal after an entry with n deltas has been committed.
func (j *journal) entryCommitted(n int) {
	j.next++
	j.entries++
	j.bytes += n * merkle.MaxDeltaBytes
}

// needsCheckpoint reports whether the entries written since the last checkpoint began have reached the limits
// in o.
func (j *journal) needsCheckpoint(o *Options) bool {
	return j.entries >= o.JournalLen || j.bytes >= o.JournalBytes
}

// maybeCheckpoint runs after each batch of writes. It begins a checkpoint of the Merkle trees if one is due,
// and arranges the disk sync that a running checkpoint is waiting for.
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

// checkpointAll writes checkpoints of the Merkle trees until all their changes are saved and their journal is
// empty.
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

// finalCheckpoint empties the journal on Close, so that the next Open has nothing to replay. If the disk is
// full or the engine is closed, the entries simply remain. An error means that the disk failed.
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

// beginCheckpoint takes snapshots of the changed Merkle trees for a new checkpoint. It must be called between
// two batches of writes.
func (s *Store) beginCheckpoint() {
	j := &s.journal
	j.checkpoint = &checkpoint{lastEntry: j.next - 1, trees: s.trees.freezeDirty()}
	j.entries, j.bytes = 0, 0
}

// needsSync reports whether the checkpoint is waiting for a sync.
func (c *checkpoint) needsSync() bool { return c.stage == syncEntries || c.stage == syncPages }

// syncCheckpoint advances c to its next stage once all commits so far are durable.
func (s *Store) syncCheckpoint(c *checkpoint) {
	next := c.stage + 1
	switch {
	case !s.unsynced.Load():
		c.stage = next
	case s.asyncSync.engine == nil:
		r := round{s: s}
		if r.flush(true); r.err != nil {
			_ = s.handleCommitError(r.err) // no caller waits here; later writes will report the failure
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

// advanceCheckpoint adds the next part of the running checkpoint, if any, to the batch and commits the batch.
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

// addPages adds the checkpoint's next few Merkle trees to the batch. Each tree is saved as one entry, called
// a page. The caller must call done once the batch is committed.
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

// deleteEntries deletes the next few entries of the journal of Merkle tree changes, now that the saved trees
// include them. It also stores the number of the last included entry, so that recovery replays only later
// ones. The caller must call done once the batch is committed.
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

// frozenTree is an immutable snapshot of a Merkle tree.
type frozenTree struct {
	id     merkle.ID
	leaves *merkle.Tree
}

// pageOp returns the operation that writes the Merkle tree for a checkpoint. The stored value, called a page,
// holds the number of the last journal entry that the tree includes, followed by the tree.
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
