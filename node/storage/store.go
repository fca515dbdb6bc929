package storage

import (
	"cmp"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/liveindex"
	"github.com/starling-kv/starling/node/storage/internal/readcache"
	"github.com/starling-kv/starling/node/storage/watermark"
)

// Options are what a [Store] is opened with. Random and Now are required; a
// zero elsewhere stands for the default.
type Options struct {
	// Random returns 64 random bits. It is called by one goroutine at a time.
	Random func() uint64
	// Now is the clock that says when to look at the free space again. It is
	// safe for concurrent use.
	Now func() time.Time

	// Free returns the free space of the engine's disk in bytes. It is safe for
	// concurrent use and returns at once. Nil: writes are never refused for
	// lack of space.
	Free func() (uint64, error)
	// LowWater is the free space in bytes below which writes are refused, and
	// HighWater, no less, that above which they are taken again; by default a
	// tenth more than LowWater. [Watermark] proposes one.
	LowWater, HighWater uint64
	// FactWater is the free space below which the store does not open and takes no
	// facts. Default: half of LowWater. Updates that free space are taken down to a quarter
	// of the way from there to LowWater.
	FactWater uint64
	// SpaceEvery and SpaceBytes say when to look at the free space again: after
	// so long (default 250 ms) or so many bytes written (default 16 MiB).
	SpaceEvery time.Duration
	SpaceBytes int

	// QueueLen (default 8192) and QueueBytes (default 64 MiB) bound the updates
	// that wait; beyond them Submit returns [ErrBusy].
	QueueLen, QueueBytes int
	// BatchLen (default 2048) and BatchBytes (default 8 MiB) bound the updates
	// that share one sync.
	BatchLen, BatchBytes int
	// Gather is called before the updates that wait are taken for a round, by the
	// committing goroutine. Whoever was answered by the last round may have the
	// next update ready: to let them run first makes the rounds several times
	// larger under load and costs nothing without. Default [runtime.Gosched].
	Gather func()
	// Changed, if set, is called with each own record that changes, by the committing
	// goroutine, before that is committed.
	Changed func(partition uint16, key kv.Key, r kv.Record)
	// Answered, if set, is called after each answer to an update, by the
	// committing goroutine: a simulation lets what that sets off happen first.
	Answered func()
	// Failed, if set, is called once if writes end until the store is opened again,
	// with the reason, by the committing goroutine.
	Failed func(error)
	// Suspect, if set, is called with each leaf that is to be compared with its records
	// soon, by [Store.CheckLeaf]: a write found nothing where there may have been a
	// record. lost says that the disk has surely lost some: what is read in the leaf is not
	// all that the node had until it was merged from the other owners. It is called by the
	// committing goroutine, before what is written takes their place, and returns at once.
	Suspect func(partition uint16, leaf uint8, lost bool)
	// JournalLen (default 32768) and JournalBytes (default 8 MiB) are so many
	// entries, one for each transaction, and bytes about how the hash trees
	// changed, after which the trees are written as pages. A start replays up to
	// three times as much.
	JournalLen, JournalBytes int
	// Cache is the record cache; the store owns it and empties it at the end.
	// Nil: every read goes to the engine.
	Cache engine.Cache
	// Warm is how many bytes of Cache are filled with records from the disk, in
	// the background, once the store is open. 0: reads and writes fill it.
	Warm int
	// Strained reports, at once, whether the machine does not keep up: that is
	// done more slowly then. Nil: never.
	Strained func() bool
}

func (o Options) withDefaults() Options {
	o.HighWater = cmp.Or(o.HighWater, o.LowWater+o.LowWater/10)
	o.FactWater = cmp.Or(o.FactWater, o.LowWater/2)
	o.SpaceEvery = cmp.Or(o.SpaceEvery, 250*time.Millisecond)
	o.SpaceBytes = cmp.Or(o.SpaceBytes, 16<<20)
	o.QueueLen = cmp.Or(o.QueueLen, 8192)
	o.QueueBytes = cmp.Or(o.QueueBytes, 64<<20)
	o.BatchLen = cmp.Or(o.BatchLen, 2048)
	o.BatchBytes = cmp.Or(o.BatchBytes, 8<<20)
	if o.Gather == nil {
		o.Gather = runtime.Gosched
	}
	o.JournalLen = cmp.Or(o.JournalLen, 32<<10)
	o.JournalBytes = cmp.Or(o.JournalBytes, 8<<20)
	return o
}

func (o Options) validate() error {
	switch {
	case o.Random == nil || o.Now == nil:
		return errors.New("storage options: Random and Now are required")
	case o.HighWater < o.LowWater:
		return fmt.Errorf("storage options: high watermark %d is under low watermark %d: raise it", o.HighWater, o.LowWater)
	}
	return nil
}

// Store keeps records, hints, external values and facts on an [Engine]. All
// methods may be called by many goroutines at once.
type Store struct {
	engine    engine.Engine
	opts      Options
	queue     *queue
	space     *watermark.Guard
	starts    atomic.Uint64
	session   atomic.Uint64
	counts    counters
	syncTimes syncTimes
	trees     trees
	cache     readcache.Coherent
	live      liveindex.Registry
	warmer    warmer
	index     indexer
	changes   changeTracker

	leafChecks leafChecks
	journal    journal
	// lastDamage is what the engine had found by the last patrol, which alone
	// touches it.
	lastDamage engine.Damage

	// targets are the nodes for which there may be hints, sorted. The slice never
	// changes: the committing goroutine stores another one.
	targets atomic.Pointer[[]kv.NodeID]
	schema  atomic.Uint64 // a [kv.Schema], once it is durable
	// unsynced is set while commits are done that no sync covers. Only the
	// committing goroutine touches it.
	unsynced  bool
	asyncSync asyncSyncer

	closing  sync.Once
	done     chan struct{} // closed when the committing goroutine has ended
	closeErr error         // readable then

	committing, syncing stopwatch // of the current round, and of the sync that runs aside
}

// Open returns a store on engine, which it owns from then on: also if Open
// fails, the engine is closed.
func Open(eng engine.Engine, o Options) (*Store, error) {
	s, err := open(eng, o)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open store: %w", err), eng.Close())
	}
	s.warmer.start()
	s.index.start()
	go s.commitLoop()
	return s, nil
}

func open(eng engine.Engine, o Options) (*Store, error) {
	o = o.withDefaults()
	if err := o.validate(); err != nil {
		return nil, err
	}
	s := &Store{
		engine: eng,
		opts:   o,
		queue:  newQueue(o.QueueLen, o.QueueBytes),
		cache:  readcache.Coherent{Backend: o.Cache},
		done:   make(chan struct{}),
	}
	s.warmer = warmer{backgroundJob: backgroundJob{s: s, stopped: make(chan struct{})}, remaining: o.Warm}
	s.index = indexer{backgroundJob: backgroundJob{s: s, stopped: make(chan struct{})}, wake: make(chan struct{}, 1)}
	s.asyncSync.engine, _ = eng.(engine.Syncer)
	space := watermark.Config{
		Free: o.Free, Now: o.Now, Interval: o.SpaceEvery, Bytes: o.SpaceBytes, Low: o.LowWater, High: o.HighWater, Meta: o.FactWater,
	}
	if w, ok := eng.(engine.Waiter); ok {
		space.Shortage = w.Short
	}
	s.space = watermark.NewGuard(space)
	if err := s.space.Admit(watermark.ForMetadata); err != nil {
		return nil, err
	}
	s.newSession()
	if err := s.countStart(); err != nil {
		return nil, err
	}
	if err := s.loadChangeTracker(); err != nil {
		return nil, err
	}
	if err := s.loadTargets(); err != nil {
		return nil, err
	}
	var lost []engine.Range
	if c, ok := eng.(engine.Checker); ok {
		lost = c.Lost()
	}
	if err := s.loadTrees(overlapsTrees(lost)); err != nil {
		return nil, err
	}
	// What has lost the count of starts may have records, or have lost them.
	s.trees.fresh = s.Starts() == 1 && len(lost) == 0 && s.trees.recordCount() == 0
	if overlapsIndex(lost) {
		s.index.invalidate()
	}
	return s, errors.Join(s.markLostLeaves(lost), s.index.open())
}

// Session returns the number of the present session: random, never zero, drawn
// anew by every Open and after every failed commit. An actor that was minted for a
// record in another session must give no more dots: some that it gave may have
// reached other replicas and be missing here.
func (s *Store) Session() uint64 { return s.session.Load() }

// Close refuses new updates, finishes those that wait, and closes the engine.
// It waits for all that and may be called more than once.
func (s *Store) Close() error {
	s.closing.Do(func() {
		s.warmer.stop()
		s.index.stop()
		s.queue.rejectWith(ErrClosed)
		s.queue.close()
	})
	<-s.done
	return s.closeErr
}

func (s *Store) newSession() {
	old := s.session.Load()
	for {
		if b := s.opts.Random(); b != 0 && b != old {
			s.session.Store(b)
			return
		}
	}
}

// Recover calls fn with how much there was of what the process before this one wrote
// last. Until that has returned without an error, each start says it again.
func (s *Store) Recover(fn func(engine.End) error) error {
	r, ok := s.engine.(engine.Replayer)
	if !ok {
		return fn(engine.EndWhole)
	}
	if err := fn(r.End()); err != nil {
		return err
	}
	return r.ForgetEnd()
}
