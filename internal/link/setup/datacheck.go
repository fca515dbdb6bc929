package setup

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

const (
	// A page of a scan ends after pageRecords records, or after pageDuration on a slow disk.
	pageRecords  = 100_000
	pageDuration = 2 * time.Second
	// complete is the progress of a finished scan, in percent.
	complete = 100
)

// dataCheck is one node's check of its records for one attempt. It is not stored, because a restarted node has not seen all
// records that arrived during the check.
type dataCheck struct {
	bucket string
	link   bucket.Link
	n      int

	hasRecords atomic.Bool
	violation  atomic.Pointer[error]
	cursor     atomic.Pointer[scanCursor] // nil until the earlier writes have been committed or fenced off
}

// scanCursor is the position of a scan that visits each target in each partition.
type scanCursor struct {
	targets        []kv.NodeID
	firstPartition int
	done, total    int    // pairs of a partition and a target
	after          kv.Key // in the current pair
}

func (m *Manager) listChecks() []*dataCheck {
	if all := m.checks.Load(); all != nil {
		return *all
	}
	return nil
}

func (m *Manager) findCheck(l bucket.Link) *dataCheck {
	for _, c := range m.listChecks() {
		if c.belongsTo(l) {
			return c
		}
	}
	return nil
}

func (c *dataCheck) belongsTo(l bucket.Link) bool {
	return l.State == bucket.LinkAdding && slices.Equal(c.link.Contact.Accepted, l.Contact.Accepted)
}

// updateChecks adds checks, and drops those whose attempts have ended.
func (m *Manager) updateChecks(added ...*dataCheck) {
	m.mu.Lock()
	defer m.mu.Unlock()
	all := slices.DeleteFunc(slices.Concat(m.listChecks(), added), func(c *dataCheck) bool {
		l, _ := m.getEntry(c.bucket).FindLink(c.link.ID)
		return !c.belongsTo(l)
	})
	m.checks.Store(&all)
}

// NoteRecord must be called for each record that the store commits as a replica. It does not block.
func (m *Manager) NoteRecord(key kv.Key, r *kv.Record) {
	for _, c := range m.listChecks() {
		c.noteRecord(key, r)
	}
}

func (c *dataCheck) noteRecord(key kv.Key, r *kv.Record) {
	if key.Bucket != c.bucket || r.Absent() || c.violation.Load() != nil {
		return
	}
	c.hasRecords.Store(true)
	if err := checkRecord(c.link, c.n, key, r); err != nil {
		c.violation.Store(new(err))
	}
}

func (m *Manager) beginScan(ctx context.Context, c *dataCheck, fence uint64) error {
	if err := m.cfg.Store.RaiseNumbers(ctx, fence, fence); err != nil {
		return err
	}
	targets, err := m.cfg.Store.ListTargets()
	if err != nil {
		return err
	}
	view := m.cfg.Cluster.View()
	first, end := bucket.PartitionRange(c.bucket, view.Partitions(), view.Partition)
	c.cursor.Store(&scanCursor{targets: targets, firstPartition: first, total: (end - first) * len(targets)})
	return nil
}

var errPageEnd = errors.New("the page has ended")

// scanPage continues the scan, and returns its progress or the first violation. Concurrent calls only repeat work.
func (c *dataCheck) scanPage(ctx context.Context, store Store) (percent int, err error) {
	at, count, begun := *c.cursor.Load(), 0, time.Now()
	for at.done < at.total && err == nil {
		partition := at.firstPartition + at.done/len(at.targets)
		slot := kv.Slot{Partition: uint16(partition), Target: at.targets[at.done%len(at.targets)], Key: at.after}
		err = store.ScanAfter(slot, func(key kv.Key, r kv.Record) error {
			c.noteRecord(key, &r)
			at.after = key
			if count++; count >= pageRecords || time.Since(begun) >= pageDuration {
				return errPageEnd
			}
			return ctx.Err()
		})
		if err == nil {
			at.done, at.after = at.done+1, kv.Key{}
		}
	}
	if violation := c.violation.Load(); violation != nil {
		return 0, *violation
	}
	if err != nil && !errors.Is(err, errPageEnd) {
		return 0, err
	}
	c.cursor.Store(&at)
	return complete * at.done / at.total, nil
}
