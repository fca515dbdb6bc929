package home

import (
	"context"
	"encoding/binary"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// A journal lists the keys that clients write while a rewind runs. Without it, a rewind could undo half a transaction:
//
//  1. The rewind takes a backup, and finds that the list {q}wait must be replaced.
//  2. A script creates {q}job:7, and adds it to the list.
//  3. The rewind replaces the list. The job stays, but is in no list.
//
// A write is added after its commit and before its locks are released. So a backup that begins after the journal has every
// write that the journal lacks. This holds only within one term, because another home's writes do not pass through this node.
type journal struct {
	id             uint32
	bucket, prefix string
	begun          time.Time
	epochs         map[ring.Partition]uint64 // the terms that the journal covers
	written        map[string]bool
	byGroup        map[string][]string
	bytes          int
}

const (
	// journalTag is the first byte of a procedure that starts a journal. Its ID and its prefix follow.
	journalTag = 0xc2
	// A journal is dropped beyond these limits, because a command that is killed never stops its own.
	maxJournals     = 8
	maxJournalBytes = 64 << 20
	maxJournalAge   = 24 * time.Hour

	journalEntryBytes  = 128 // the approximate memory for a key, apart from its name
	journalConcurrency = 64
)

// journalTable holds a node's journals. The zero value is ready, and safe for concurrent use.
type journalTable struct {
	isUsed atomic.Bool // spares writes the mutex while there is no journal
	mu     sync.Mutex
	all    []*journal // oldest first
}

func (t *journalTable) findLocked(id uint32) *journal {
	if i := slices.IndexFunc(t.all, func(j *journal) bool { return j.id == id }); i >= 0 {
		return t.all[i]
	}
	return nil
}

func (t *journalTable) dropLocked(match func(*journal) bool) {
	t.all = slices.DeleteFunc(t.all, match)
	t.isUsed.Store(len(t.all) > 0)
}

// coverTerm makes a journal, which it creates if necessary, valid for one term.
func (t *journalTable) coverTerm(id uint32, name, prefix string, current *term) {
	t.mu.Lock()
	defer t.mu.Unlock()
	j := t.findLocked(id)
	if j == nil {
		j = &journal{
			id: id, bucket: name, prefix: prefix, begun: time.Now(),
			epochs: make(map[ring.Partition]uint64), written: make(map[string]bool), byGroup: make(map[string][]string),
		}
		t.all = append(slices.Delete(t.all, 0, max(0, len(t.all)+1-maxJournals)), j)
		t.isUsed.Store(true)
	}
	j.epochs[current.partition] = current.epoch
}

// addKey adds a key to the journals that select it, other than the writer's own.
func (t *journalTable) addKey(key kv.Key, own uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, j := range t.all {
		if j.id == own || j.bucket != key.Bucket || !strings.HasPrefix(key.Name, j.prefix) || j.written[key.Name] {
			continue
		}
		key.Name = strings.Clone(key.Name) // it may point into a request's buffer
		group := key.Log().Name
		j.written[key.Name], j.byGroup[group] = true, append(j.byGroup[group], key.Name)
		j.bytes += journalEntryBytes + len(key.Name)
	}
	t.dropLocked(func(j *journal) bool { return j.bytes > maxJournalBytes || time.Since(j.begun) > maxJournalAge })
}

func (t *journalTable) listKeys(id uint32, group kv.Key, current *term) (names []string, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	j := t.findLocked(id)
	if j == nil || j.epochs[current.partition] != current.epoch {
		return nil, false
	}
	return slices.Clone(j.byGroup[group.Name]), true
}

// noteWrite adds the keys of a finished write to the journals.
func (hr *homeRequest) noteWrite(rep *write.HomeWrite) {
	journals, in := &hr.sq.homes.journals, rep.Request
	if !journals.isUsed.Load() || len(rep.Changes) == 0 {
		return
	}
	for _, change := range in.GroupChanges {
		journals.addKey(change.Key, hr.journal)
	}
	changesData := func(op message.Op) bool { return op.Verb != message.VerbResend && op.Verb != message.VerbSweep }
	if len(in.GroupChanges) == 0 && (len(in.Ops) == 0 || slices.ContainsFunc(in.Ops, changesData)) {
		journals.addKey(hr.key, hr.journal)
	}
}

// ReadJournal implements [procedure.Backend].
func (t *homeTxn) ReadJournal(id uint32) (names []string, ok bool) {
	t.home.journal = id
	return t.sq.homes.journals.listKeys(id, t.txn.Key, t.home.term)
}

// StartJournal makes the homes of a bucket with key groups list the written keys that have the prefix. id must not be 0.
// A partition that fails gets no journal, which its reader then finds out.
func (sq *Sequencer) StartJournal(ctx context.Context, id uint32, name, prefix string) {
	if b, err := sq.pool.BucketOf(kv.Key{Bucket: name}); err != nil || !b.HasHomes {
		return
	}
	body := append(binary.AppendUvarint([]byte{journalTag}, uint64(id)), prefix...)
	var calls errgroup.Group
	calls.SetLimit(journalConcurrency)
	for _, key := range findKeyPerPartition(sq.pool.Cluster.View(), name) {
		calls.Go(func() error {
			_, err := sq.Run(ctx, message.Procedure{Key: key, Body: body})
			return err
		})
	}
	_ = calls.Wait() // see the function's comment
}

// findKeyPerPartition returns keys that route a request to each of a bucket's partitions.
func findKeyPerPartition(v ring.View, name string) (keys []kv.Key) {
	first, end := bucket.PartitionRange(name, v.Partitions(), v.Partition)
	found := make(map[ring.Partition]bool)
	for i := 0; len(keys) < end-first; i++ {
		key := kv.Key{Bucket: name, Name: "journal-" + strconv.Itoa(i)}.Log()
		if p := v.Partition(key.Hash()); !found[p] {
			found[p], keys = true, append(keys, key)
		}
	}
	return keys
}

// StopJournal frees this node's part of a journal.
func (sq *Sequencer) StopJournal(id uint32) {
	t := &sq.homes.journals
	t.mu.Lock()
	defer t.mu.Unlock()
	t.dropLocked(func(j *journal) bool { return j.id == id })
}

func isJournalStart(body []byte) bool { return len(body) > 0 && body[0] == journalTag }

// startJournalAsHome serves one request of [Sequencer.StartJournal].
func (sq *Sequencer) startJournalAsHome(ctx context.Context, pl quorum.Plan, req message.RunRequest) error {
	if err := sq.checkFailover(&pl, req.Retry); err != nil {
		return err
	}
	rd := wire.NewReader(req.Procedure.Body[1:])
	id, prefix := uint32(rd.Uvarint()), string(rd.Rest())
	return sq.runAsHome(ctx, pl, req.Procedure.Key, true, func(hr *homeRequest) error {
		if err := hr.unlockAndConfirm(ctx); err != nil { // after this, no earlier home can commit a write
			return err
		}
		sq.homes.journals.coverTerm(id, strings.Clone(hr.key.Bucket), prefix, hr.term)
		return nil
	})
}
