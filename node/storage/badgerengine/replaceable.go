package badgerengine

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

// replaceable passes each call to the current engine, which a [loader] can replace. The old engine is closed afterwards, and waits
// for its reads in progress.
type replaceable struct {
	dir     *datadir.Dir
	options Options
	current atomic.Pointer[instance]
	// erasures counts the forced compactions. A replacement that began before one may hold data that it must erase.
	erasures atomic.Uint64
}

// instance is one of the engines that a [replaceable] uses in turn.
type instance struct {
	*badgerEngine

	earlier engine.Damage  // found by the engines before this one
	syncs   sync.WaitGroup // the syncs in the background, for which Close does not wait
}

// OpenReplaceable is like [Open], but the engine also implements [engine.Replaceable].
func OpenReplaceable(dir *datadir.Dir, o Options) (engine.Engine, error) {
	e, err := openInDir(dir, o)
	if err != nil {
		return nil, err
	}
	r := &replaceable{dir: dir, options: o}
	r.current.Store(&instance{badgerEngine: e})
	return r, nil
}

// callCurrent repeats a call that has found its engine closed because it was replaced. Such a call has done nothing.
func callCurrent[T any](r *replaceable, call func(*instance) (T, error)) (T, error) {
	for {
		e := r.current.Load()
		if result, err := call(e); err == nil || r.current.Load() == e || !errors.Is(err, engine.ErrClosed) {
			return result, err
		}
	}
}

// runCurrent is like callCurrent for a call without a result.
func (r *replaceable) runCurrent(call func(*instance) error) error {
	_, err := callCurrent(r, func(e *instance) (struct{}, error) { return struct{}{}, call(e) })
	return err
}

func (r *replaceable) Get(key []byte) ([]byte, error) {
	return callCurrent(r, func(e *instance) ([]byte, error) { return e.Get(key) })
}

func (r *replaceable) GetNow(key []byte) ([]byte, error) {
	return callCurrent(r, func(e *instance) ([]byte, error) { return e.GetNow(key) })
}

func (r *replaceable) Scan(from, to []byte, fn func(key, value []byte) error) error {
	return r.runCurrent(func(e *instance) error { return e.Scan(from, to, fn) })
}

func (r *replaceable) ScanBack(from, to []byte, fn func(key, value []byte) error) error {
	return r.runCurrent(func(e *instance) error { return e.ScanBack(from, to, fn) })
}

func (r *replaceable) ScanCounting(from, to []byte, back bool, fn func(key, value []byte) error) (deleted int, err error) {
	return callCurrent(r, func(e *instance) (int, error) { return e.ScanCounting(from, to, back, fn) })
}

func (r *replaceable) Snapshot() (engine.Snapshot, error) {
	return callCurrent(r, (*instance).Snapshot)
}

func (r *replaceable) Check(from, to []byte) error {
	return r.runCurrent(func(e *instance) error { return e.Check(from, to) })
}

func (r *replaceable) Patrol(every time.Duration) error {
	return r.runCurrent(func(e *instance) error { return e.Patrol(every) })
}

func (r *replaceable) VerifyNext(verify func(engine.Range) (next []byte, err error)) (found bool, err error) {
	return r.current.Load().VerifyNext(verify)
}

func (r *replaceable) BeginSync() func() error {
	e := r.current.Load()
	e.syncs.Add(1)
	run := e.BeginSync()
	return func() error {
		defer e.syncs.Done()
		return run()
	}
}

func (r *replaceable) Damage() engine.Damage {
	e := r.current.Load()
	found := e.Damage()
	return engine.Damage{Repaired: e.earlier.Repaired + found.Repaired, Lost: e.earlier.Lost + found.Lost}
}

func (r *replaceable) StartCompaction(force bool) {
	if force {
		r.erasures.Add(1)
	}
	r.current.Load().StartCompaction(force)
}

// Close leaves the directory in the format of a node that has never been rebuilt.
func (r *replaceable) Close() error {
	e := r.current.Load()
	if err := e.Close(); err != nil || e.presence.lost.Load() {
		return err
	}
	return r.dir.SettleEngine()
}

func (r *replaceable) Commit(b *engine.Batch, sync bool) error {
	return r.current.Load().Commit(b, sync)
}

func (r *replaceable) View(prefix []byte, fn func([]byte) bool) { r.current.Load().View(prefix, fn) }

func (r *replaceable) CheckPresence() error { return r.runCurrent((*instance).CheckPresence) }

func (r *replaceable) PrepareRestart() error         { return r.runCurrent((*instance).PrepareRestart) }
func (r *replaceable) MaxBatch() int                 { return r.current.Load().MaxBatch() }
func (r *replaceable) Size() uint64                  { return r.current.Load().Size() }
func (r *replaceable) Tables() int                   { return r.current.Load().Tables() }
func (r *replaceable) EntriesRead() uint64           { return r.current.Load().EntriesRead() }
func (r *replaceable) Evict(from, to []byte)         { r.current.Load().Evict(from, to) }
func (r *replaceable) Shortage() error               { return r.current.Load().Shortage() }
func (r *replaceable) EnableBlobFiles()              { r.current.Load().EnableBlobFiles() }
func (r *replaceable) EnableCompression()            { r.current.Load().EnableCompression() }
func (r *replaceable) Compaction() engine.Compaction { return r.current.Load().Compaction() }
func (r *replaceable) Lost() []engine.Range          { return r.current.Load().Lost() }
func (r *replaceable) IsUnverified(key []byte) bool  { return r.current.Load().IsUnverified(key) }
func (r *replaceable) LogState() engine.LogState     { return r.current.Load().LogState() }
func (r *replaceable) ClearLogState() error          { return r.current.Load().ClearLogState() }
