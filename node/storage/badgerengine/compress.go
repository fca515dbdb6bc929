package badgerengine

import (
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/dictionary"
	"github.com/starling-kv/starling/node/storage/keys"
)

// compressor compresses values on their way into badger. It wraps the store's whole envelope in another one.
// The outer checksum lets the engine salvage entries from a damaged table, and the inner one lets the store
// verify the decompression. dictionaries.go keeps the dictionaries on disk.
type compressor struct {
	known atomic.Pointer[dictionary.Set] // immutable; replaced while the mutex badgerEngine.writing is held
	dir   *datadir.Dir

	// The mutex badgerEngine.writing guards the following fields.
	enabled   bool
	trainer   dictionary.Trainer
	current   *dictionary.Dictionary // for new values; nil if there is none
	paused    bool                   // whether the last trial found that compression does not pay
	lastID    uint64
	retiredID uint64       // a forced compaction is removing the dictionaries up to this id
	batch     engine.Batch // the batch being committed, with compressed values

	checkedAt time.Time // when the dictionaries on disk were last verified; only Patrol changes it after the start
}

const (
	// A commit waits for its compression, so a large one is divided among several goroutines. Each gets at
	// least minWorkerBytes, which take about a quarter of a millisecond.
	minWorkerBytes = 64 << 10
	maxWorkers     = 8
)

var _ engine.Compressor = (*badgerEngine)(nil)

// EnableCompression implements [engine.Compressor].
func (e *badgerEngine) EnableCompression() {
	e.writing.Lock()
	defer e.writing.Unlock()
	e.compressor.enabled = true
}

// compressBatch returns b, or a batch with the same operations and some values compressed.
func (e *badgerEngine) compressBatch(b *engine.Batch) *engine.Batch {
	c, size := &e.compressor, 0
	if !c.enabled || !slices.ContainsFunc(b.Ops(), func(op engine.Op) bool { return op.Compressible }) {
		return b
	}
	for _, op := range b.Ops() {
		if !op.Compressible {
			continue
		}
		if size += len(op.Value); c.trainer.Observe(op.Value) {
			e.chooseDictionary()
		}
	}
	if c.current == nil || c.paused {
		return b
	}
	ops := slices.Clone(b.Ops())
	share := len(ops)
	if size >= 2*minWorkerBytes {
		workers := min(size/minWorkerBytes, maxWorkers, runtime.GOMAXPROCS(0))
		share = (len(ops) + workers - 1) / workers
	}
	var others sync.WaitGroup
	for part := range slices.Chunk(ops[share:], share) {
		others.Go(func() { compressOps(c.current, part) })
	}
	compressOps(c.current, ops[:share])
	others.Wait()
	c.batch.Reset()
	c.batch.Add(ops...)
	return &c.batch
}

func compressOps(d *dictionary.Dictionary, ops []engine.Op) {
	var buffer []byte
	for i, op := range ops {
		if op.Compressible {
			ops[i].Value = compressValue(d, op, &buffer)
		}
	}
}

// compressValue returns the value to store for op, which is compressed if that saves enough.
func compressValue(d *dictionary.Dictionary, op engine.Op, buffer *[]byte) []byte {
	if *buffer = d.Compress(*buffer, op.Value); dictionary.SavesEnough(keys.EnvelopeBytes+len(*buffer), len(op.Value)) {
		return keys.SealCompressed(op.Key, *buffer)
	}
	return op.Value
}

// chooseDictionary runs a trial, and acts on its result.
func (e *badgerEngine) chooseDictionary() {
	c := &e.compressor
	decision := c.trainer.RunTrial(c.current)
	c.paused = !decision.Pays
	if decision.Better == nil || len(c.listUnretired()) >= maxDictionaries {
		return
	}
	d, err := e.addDictionary(decision.Better)
	if background.Dictionary.Report(e.inspector.log, err) != nil {
		e.inspector.log.Warn("could not store a new compression dictionary; trying again later", zap.Error(err))
		return
	}
	c.current, c.paused = d, false
}

func (c *compressor) listKnown() dictionary.Set {
	if known := c.known.Load(); known != nil {
		return *known
	}
	return nil
}

// decompress returns the original of a value that was read from badger under key. It returns any other value
// unchanged. That includes a compressed one that is damaged or lacks its dictionary, which the store rejects.
func (c *compressor) decompress(key, stored []byte) []byte {
	if payload, ok := keys.UnsealCompressed(key, stored); ok {
		if value, ok := c.listKnown().Decompress(payload); ok {
			return value
		}
	}
	return stored
}
