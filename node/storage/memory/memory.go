// Package memory implements an in-memory storage engine for tests and the simulation.
//
// A [Disk] outlives the engines that are opened on it, and can be made to crash, fail or fill up at chosen
// points. The package is deterministic: it uses no goroutines, clocks or randomness, and works in
// testing/synctest.
package memory

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"sync"

	"github.com/starling-kv/starling/internal/base/splitmix"
	"github.com/starling-kv/starling/node/storage/engine"
)

// maxUnsyncedBytes limits the unsynced data on a disk. Beyond it, the oldest commits become durable without a
// sync, as with an operating system's writeback.
const maxUnsyncedBytes = 16 << 20

// Disk is a simulated disk that holds an engine's commits. It is safe for concurrent use.
type Disk struct {
	mu            sync.Mutex
	current       table    // data that reads see
	durable       table    // data that is certain to survive a crash
	unsynced      []commit // commits applied to current but not to durable, oldest first
	unsyncedBytes int      // total size of the unsynced commits
	capacity      int      // size limit in bytes; 0 means unlimited
	maxBatch      int
	faults        []fault
	generation    int // incremented by Open and Crash; engines opened under an earlier value stop working
}

type commit struct {
	ops  []engine.Op
	size int
}

// New returns an empty disk with unlimited capacity and no faults.
func New() *Disk { return &Disk{current: newTable(), durable: newTable()} }

// Open returns a new engine on the disk. The previous engine stops working, as if its process had been
// killed, but all its commits survive, synced or not.
func (d *Disk) Open() engine.Engine {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.generation++
	// [engine.Engine] promises that data found at open is durable. That includes the commits of a failed sync, which badger
	// copies from its log to a new table.
	d.durable, d.unsynced, d.unsyncedBytes = d.current.clone(), nil, 0
	return &memEngine{disk: d, generation: d.generation}
}

// Loss decides whether a crash loses an unsynced commit. The n unsynced commits are indexed from 0, the
// oldest, to n-1.
type Loss func(index, n int) (lost bool)

// LoseAll is a [Loss] that loses every unsynced commit.
func LoseAll(int, int) bool { return true }

// LoseFrom returns a [Loss] that loses the unsynced commits from index k on.
func LoseFrom(k int) Loss { return func(index, _ int) bool { return index >= k } }

// LoseSome returns a [Loss] that loses about half of the unsynced commits, chosen by seed. It may lose a
// commit and keep a later one, as can happen when a log spans two files.
func LoseSome(seed uint64) Loss {
	return func(index, _ int) bool {
		return splitmix.Hash(seed+uint64(index)*splitmix.Increment)&1 == 1
	}
}

// Crash simulates a power failure. The current engine stops working, the unsynced commits that loss selects
// are lost, and scheduled faults are canceled.
func (d *Disk) Crash(loss Loss) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.generation++
	for i, c := range d.unsynced {
		if !loss(i, len(d.unsynced)) {
			d.durable.applyOps(c.ops)
		}
	}
	d.unsynced, d.unsyncedBytes, d.faults = nil, 0, nil
	d.current = d.durable.clone()
}

// Clone returns an independent disk with a copy of the durable data, like a backup. It does not copy the
// capacity or scheduled faults.
func (d *Disk) Clone() *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	return &Disk{current: d.durable.clone(), durable: d.durable.clone(), maxBatch: d.maxBatch}
}

// SetCapacity limits the total size of keys and values to n bytes, or removes the limit if n is 0. A commit
// that would exceed the limit fails with [engine.ErrDiskFull].
func (d *Disk) SetCapacity(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.capacity = n
}

// SetMaxBatch sets the MaxBatch of the disk's engines. The default is 900 KiB.
func (d *Disk) SetMaxBatch(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.maxBatch = n
}

// Free returns the unused capacity in bytes.
func (d *Disk) Free() (uint64, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.capacity == 0 {
		return 1 << 62, nil
	}
	return uint64(max(0, d.capacity-d.current.bytes)), nil
}

// fault is a scheduled failure of one commit or sync.
type fault struct {
	sync      bool
	remaining int // commits or syncs left until the failure, including the one that fails
	err       error
}

// FailCommit makes the k-th commit from now fail with err and change nothing. The next commit has k = 1.
func (d *Disk) FailCommit(k int, err error) { d.scheduleFault(fault{remaining: k, err: err}) }

// FailSync makes the k-th sync from now fail with err. The next sync has k = 1. The unsynced commits stay
// visible, but a crash of this engine loses them even after a later successful sync. This mimics operating
// systems that drop the pages that they failed to write.
func (d *Disk) FailSync(k int, err error) { d.scheduleFault(fault{sync: true, remaining: k, err: err}) }

// Heal cancels all scheduled faults.
func (d *Disk) Heal() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.faults = nil
}

func (d *Disk) scheduleFault(f fault) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.faults = append(d.faults, f)
}

// nextFault counts one commit or sync, and returns the error scheduled for it, if any.
func (d *Disk) nextFault(sync bool) error {
	var err error
	d.faults = slices.DeleteFunc(d.faults, func(f fault) bool { return f.remaining == 0 })
	for i := range d.faults {
		f := &d.faults[i]
		if f.sync != sync {
			continue
		}
		if f.remaining--; f.remaining == 0 {
			err = cmp.Or(err, f.err)
		}
	}
	return err
}

// Flip simulates silent corruption by flipping one bit in the value of the n-th key that begins with prefix.
// Keys are counted from 0 in sorted order. It reports whether that key exists.
func (d *Disk) Flip(prefix string, n, bit int) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.makeDurable()
	e, ok := d.current.findNth(prefix, n)
	if !ok {
		return false
	}
	value := bytes.Clone(e.value)
	value[bit/8%len(value)] ^= 1 << (bit % 8)
	op := []engine.Op{{Key: e.key, Value: value}}
	d.current.applyOps(op)
	d.durable.applyOps(op)
	return true
}

// Misplace is like [Disk.Flip], but flips a bit of the key after its prefix, so that the value ends up under
// the wrong key.
func (d *Disk) Misplace(prefix string, n, bit int) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.makeDurable()
	e, ok := d.current.findNth(prefix, n)
	if !ok {
		return false
	}
	key := bytes.Clone(e.key)
	key[len(prefix)+bit/8%(len(key)-len(prefix))] ^= 1 << (bit % 8)
	ops := []engine.Op{{Key: e.key, Delete: true}, {Key: key, Value: e.value}}
	d.current.applyOps(ops)
	d.durable.applyOps(ops)
	return true
}

func (d *Disk) commitBatch(generation int, b *engine.Batch, sync bool) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.checkAlive(generation); err != nil {
		return err
	}
	if b.Len() > 0 {
		if err := d.nextFault(false); err != nil {
			return err
		}
		if d.capacity > 0 && d.current.bytes+b.Size() > d.capacity {
			return engine.ErrDiskFull
		}
		c := commit{ops: slices.Clone(b.Ops()), size: b.Size()}
		for i := range c.ops {
			c.ops[i].Value = slices.Clone(c.ops[i].Value)
		}
		d.current.applyOps(c.ops)
		d.unsynced = append(d.unsynced, c)
		d.unsyncedBytes += c.size
		d.writeBack()
	}
	if !sync {
		return nil
	}
	return d.trySync()
}

// trySync syncs the disk, unless a fault is scheduled for this sync.
func (d *Disk) trySync() error {
	if err := d.nextFault(true); err != nil {
		d.unsynced, d.unsyncedBytes = nil, 0
		return err
	}
	d.makeDurable()
	return nil
}

func (d *Disk) writeBack() {
	for d.unsyncedBytes > maxUnsyncedBytes {
		c := d.unsynced[0]
		d.durable.applyOps(c.ops)
		d.unsyncedBytes -= c.size
		d.unsynced = d.unsynced[1:]
	}
}

func (d *Disk) makeDurable() {
	for _, c := range d.unsynced {
		d.durable.applyOps(c.ops)
	}
	d.unsynced, d.unsyncedBytes = nil, 0
}

// checkAlive returns an error if the disk has crashed or been reopened since the engine of the given
// generation was opened.
func (d *Disk) checkAlive(generation int) error {
	if generation != d.generation {
		return fmt.Errorf("memory engine: the disk has crashed or was reopened: %w", engine.ErrClosed)
	}
	return nil
}
