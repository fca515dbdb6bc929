package virtual

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

// ErrDisk is the error that injected disk faults return.
var ErrDisk = errors.New("simulated disk: input/output error")

// Disk is the simulated disk of one machine. It outlives the machine's processes.
type Disk struct {
	*memory.Disk

	Seed            uint64
	CommitTime      atomic.Int64 // duration of each commit, in nanoseconds
	FailAfterCommit atomic.Bool  // makes the next commit store its data but still return an error

	// OnCommit, if set, is called after each write to the disk. Set it before the node starts.
	OnCommit func()
}

// NewDisk returns an empty disk. The seed determines its access times and cache evictions.
func NewDisk(seed uint64) *Disk { return &Disk{Disk: memory.New(), Seed: seed} }

// OpenEngine returns a storage engine for the node's next start.
func (d *Disk) OpenEngine() engine.Engine { return &slowEngine{Engine: d.Disk.Open(), disk: d} }

// NewStoreDelay returns a function that the store calls before it commits each batch of updates and after
// each reply. The function sleeps very briefly, so that all other runnable goroutines block first. Otherwise
// the Go scheduler would decide which caller submits the next update, and which updates share a batch. The
// argument start is how many times the node has been started.
func (d *Disk) NewStoreDelay(start int) func() {
	delays := random.NewStream(d.Seed, uint64(start))
	return func() { time.Sleep(100*time.Nanosecond + smallJitter(delays.Next())) }
}

// StaggerByPlace sleeps for a time that depends on place, a request's position in the queue of requests for
// one key. Requests that are unblocked at the same instant then continue in a fixed order.
func StaggerByPlace(place uint64) {
	const step = 5 * time.Microsecond
	time.Sleep(time.Duration(place%64+1)*step + time.Duration(place>>32)%step)
}

// EndFaults turns off all faults that were injected into the disk.
func (d *Disk) EndFaults() {
	d.CommitTime.Store(0)
	d.FailAfterCommit.Store(false)
	d.SetCapacity(0)
	d.Heal()
}

// slowEngine wraps the memory engine, and makes reads and commits take virtual time.
type slowEngine struct {
	engine.Engine
	disk *Disk
}

// EntriesRead implements [engine.ReadCounter].
func (e *slowEngine) EntriesRead() uint64 {
	if counter, ok := e.Engine.(engine.ReadCounter); ok {
		return counter.EntriesRead()
	}
	return 0
}

// NewLoader implements [engine.Replaceable].
func (e *slowEngine) NewLoader() (engine.Loader, error) {
	if replaceable, ok := e.Engine.(engine.Replaceable); ok {
		return replaceable.NewLoader()
	}
	return nil, errors.ErrUnsupported
}

// minReadTime is the minimum duration of a disk read. If reads took no time, the Go scheduler would decide
// whether a node gets its local result before or after it sends requests to other nodes. The duration also
// varies by key, so that goroutines that start together do not wake up together.
const minReadTime = 20 * time.Microsecond

// smallJitter maps x to a duration of up to about 4 microseconds.
func smallJitter(x uint64) time.Duration { return time.Duration(x % 4096) }

// Get implements [engine.Engine].
func (e *slowEngine) Get(key []byte) ([]byte, error) {
	time.Sleep(e.disk.readTime(key))
	return e.Engine.Get(key)
}

func (d *Disk) readTime(key []byte) time.Duration {
	return minReadTime + smallJitter(random.Mix(d.Seed, random.HashString(string(key))))
}

// RecordCache simulates a node's in-memory cache of records, and is discarded when the node restarts. Every
// 100 ms it evicts a different quarter of the keys.
//
// Whether a read hits the cache can depend on goroutine scheduling. To keep the simulation deterministic, a
// hit therefore takes as long as a disk read.
type RecordCache struct {
	memory.Cache

	disk  *Disk
	start uint64
}

// NewCache returns an empty record cache. The argument start is how many times the node has been started. It
// makes the cache evict different keys after each restart.
func (d *Disk) NewCache(start int) *RecordCache { return &RecordCache{disk: d, start: uint64(start)} }

// HasGet implements [engine.Cache].
func (c *RecordCache) HasGet(dst, key []byte) ([]byte, bool) {
	tenth := uint64(time.Now().UnixMilli() / 100)
	if random.Mix(c.disk.Seed, c.start, random.HashString(string(key)), tenth)%4 == 0 {
		c.Del(key)
		return dst, false
	}
	value, ok := c.Cache.HasGet(dst, key)
	if ok {
		time.Sleep(c.disk.readTime(key))
	}
	return value, ok
}

// Commit implements [engine.Engine]. Half of a slow commit's time passes after the batch has reached the
// disk, so that a crash can fall between the write and its acknowledgement.
func (e *slowEngine) Commit(b *engine.Batch, sync bool) error {
	half := time.Duration(e.disk.CommitTime.Load()) / 2
	if half > 0 {
		time.Sleep(half)
	}
	err := e.Engine.Commit(b, sync)
	if e.disk.OnCommit != nil && err == nil && b.Len() > 0 {
		e.disk.OnCommit()
	}
	if half > 0 {
		time.Sleep(half)
	}
	if err == nil && b.Len() > 0 && e.disk.FailAfterCommit.Swap(false) {
		return ErrDisk
	}
	return err
}
