package virtual

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/sim/random"
	storageengine "github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

var ErrDisk = errors.New("simulated disk: input/output error")

// Disk is the disk of one node over all its starts.
type Disk struct {
	*memory.Disk

	Seed            uint64
	CommitTime      atomic.Int64 // what a commit takes, in nanoseconds
	FailAfterCommit atomic.Bool  // the next commit is done and reported as failed

	// OnCommit, if set, is called after each write to the disk. Set it before the node starts.
	OnCommit func()
}

func NewDisk(seed uint64) *Disk { return &Disk{Disk: memory.New(), Seed: seed} }

// OpenEngine returns an engine for the next start of the node.
func (d *Disk) OpenEngine() storageengine.Engine { return &engine{Engine: d.Disk.Open(), disk: d} }

// NewStoreDelay returns what the store does in one start of the node before each round
// and after each answer: it waits for a moment, in which everything comes to rest
// that happens at the same time. Otherwise it would be chance who of those that
// it answers is the next to hand in an update, and with which a round begins.
func (d *Disk) NewStoreDelay(start int) func() {
	moments := random.NewStream(d.Seed, uint64(start))
	return func() { time.Sleep(100*time.Nanosecond + smallJitter(moments.Next())) }
}

// StaggerByPlace has requests whose turn at a key comes at one moment go on one after the other.
func StaggerByPlace(place uint64) {
	const step = 5 * time.Microsecond
	time.Sleep(time.Duration(place%64+1)*step + time.Duration(place>>32)%step)
}

// EndFaults ends all faults of the disk.
func (d *Disk) EndFaults() {
	d.CommitTime.Store(0)
	d.FailAfterCommit.Store(false)
	d.SetCapacity(0)
	d.Heal()
}

// engine adds to the memory engine what needs time.
type engine struct {
	storageengine.Engine
	disk *Disk
}

// minReadTime is what a read from a disk takes at least. Were it nothing, a node
// would have its own answer before it has asked the others, or after: it would
// be chance. Nor does it take equally long for all keys, or goroutines that
// began at one moment would meet again at another.
const minReadTime = 20 * time.Microsecond

// smallJitter is up to 4 us.
func smallJitter(x uint64) time.Duration { return time.Duration(x % 4096) }

// Get implements [storageengine.Engine].
func (e *engine) Get(key []byte) ([]byte, error) {
	time.Sleep(e.disk.readTime(key))
	return e.Engine.Get(key)
}

func (d *Disk) readTime(key []byte) time.Duration {
	return minReadTime + smallJitter(random.Mix(d.Seed, random.HashString(string(key))))
}

// cache is that of one start of a node. It forgets a quarter of the keys anew in
// each tenth of a second. A read takes as long as from the disk: whether it was
// in time to be cached may be chance.
type cache struct {
	memory.Cache

	disk  *Disk
	start uint64
}

func (d *Disk) NewCache(start int) *cache { return &cache{disk: d, start: uint64(start)} }

// HasGet implements [storageengine.Cache].
func (c *cache) HasGet(dst, key []byte) ([]byte, bool) {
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

// Commit implements [storageengine.Engine]. Half of a slow commit's time passes after
// the batch is on the disk: a crash may come between that and its answer.
func (e *engine) Commit(b *storageengine.Batch, sync bool) error {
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
