package storage

import (
	"errors"
	"fmt"
	"maps"
	"sync"

	"github.com/starling-kv/starling/node/storage/keys"
)

// A leaf that holds a large collection takes long to read: writes neither wait for that
// nor keep it from an end, and whoever else wants to know waits for the one who reads.

// leafChecks are the leaves that are being compared with their records. It is safe for
// concurrent use.
type leafChecks struct {
	mu      sync.Mutex
	running map[leafID]*leafCheck
}

// leafCheck is one comparison.
type leafCheck struct {
	done chan struct{}
	err  error // once that is closed
}

// runShared runs check unless it is under way, and returns what it came to.
func (c *leafChecks) runShared(id leafID, check func() error) error {
	c.mu.Lock()
	c2, joins := c.running[id]
	if !joins {
		if c.running == nil {
			c.running = make(map[leafID]*leafCheck)
		}
		c2 = &leafCheck{done: make(chan struct{})}
		c.running[id] = c2
	}
	c.mu.Unlock()
	if joins {
		<-c2.done
		return c2.err
	}
	c2.err = check()
	c.mu.Lock()
	delete(c.running, id)
	c.mu.Unlock()
	close(c2.done)
	return c2.err
}

// leafScan is a scan of a leaf, and what its trees had when it began.
type leafScan struct {
	want, got leafSet
	hashes    []uint64
	damage    scanDamage
	err       error
}

// checkLeafConcurrently compares a leaf with its records as both were at one moment, while writes go
// on.
func (s *Store) checkLeafConcurrently(partition uint16, leaf uint8) error {
	var r leafScan
	ended := make(chan struct{})
	err := s.runTask(task{run: func(*round) (bool, error) {
		// Between two commits trees and engine agree, and a scan shows the moment of its
		// beginning.
		r.want = s.trees.beginLeafScan(partition, leaf)
		begun := make(chan struct{})
		begin := sync.OnceFunc(func() { close(begun) })
		go func() {
			defer close(ended)
			defer begin()
			r.got, r.damage, r.err = s.readLeaf(partition, leaf, func(at keys.Address) {
				begin()
				r.hashes = appendHashes(r.hashes, at)
			})
		}()
		<-begun
		return false, nil
	}})
	if err != nil {
		return err
	}
	<-ended
	if err = r.verify(partition, leaf); err != nil {
		r.hashes = nil
	}
	s.trees.endLeafScan(partition, leaf, r.hashes)
	return err
}

// verify returns [ErrLeaf] if the records are not what the trees say.
func (r *leafScan) verify(partition uint16, leaf uint8) error {
	name := fmt.Sprintf("leaf %d of partition %d", leaf, partition)
	switch {
	case errors.Is(r.err, ErrCorrupt) || errors.Is(r.err, ErrFormat):
		return fmt.Errorf("%s: %w: %w", name, ErrLeaf, r.err)
	case r.err != nil:
		return fmt.Errorf("%s: %w", name, r.err)
	case len(r.damage.keys) > 0:
		return fmt.Errorf("%s: %w: %w", name, ErrLeaf, r.damage.err())
	case !maps.Equal(r.got, r.want):
		return fmt.Errorf("%s: %w: the tree has %v by n_max, the records make %v", name, ErrLeaf, r.want, r.got)
	}
	return nil
}

// beginLeafScan returns a leaf of the trees, and has the keys noted that it gets from then on,
// until studied is called.
func (ts *trees) beginLeafScan(partition uint16, leaf uint8) leafSet {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if ts.scans == nil {
		ts.scans = make(map[leafID][]newKey)
	}
	ts.scans[leafID{partition, leaf}] = nil
	return ts.getLeafLocked(partition, leaf)
}

// endLeafScan makes known the keys that were in a leaf when its study began, by their hashes,
// and those that came since. None says that it is not known which there were.
func (ts *trees) endLeafScan(partition uint16, leaf uint8, hashes []uint64) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	id := leafID{partition, leaf}
	since := ts.scans[id]
	delete(ts.scans, id)
	if len(hashes) == 0 {
		return
	}
	for _, k := range since {
		if k.unknown {
			return
		}
		hashes = append(hashes, k.hash)
	}
	ts.filtersOf(partition).ReplaceLeaf(leaf, hashes)
}

// noteScannedKey notes new keys of leaves that are being read. mu is held.
func (ts *trees) noteScannedKey(k newKey) {
	id := leafID{k.partition, k.leaf}
	if since, ok := ts.scans[id]; ok {
		ts.scans[id] = append(since, k)
	}
}
