package watch

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// An event needs a quorum read, and a cursor never passes a change whose read has failed. So a partition without a quorum
// holds up a watch. This file finds such partitions, so that a client can tell an outage from a quiet bucket. The result
// affects neither events nor cursors.

// outages holds a feed's knowledge of unreadable partitions. It is guarded by feed.mu.
type outages struct {
	// failedUntil holds the partitions whose last read failed, and when to forget that if no watcher retries the read.
	failedUntil map[uint16]time.Time
	list        []uint16  // the cached result of [feed.listUnreadable]; immutable
	listedAt    time.Time // zero if the list is outdated
}

// readError is the failure to read a changed key.
type readError struct {
	key kv.Key
	err error
}

// Error describes the cause.
func (e *readError) Error() string { return e.err.Error() }

// Unwrap returns the cause.
func (e *readError) Unwrap() error { return e.err }

// readChanges calls [Hub.readChanges], and notes which partitions it could or could not read.
func (f *feed) readChanges(ctx context.Context, changes []*change) ([]*Event, error) {
	events, err := f.w.readChanges(ctx, changes)
	f.mu.Lock()
	defer f.mu.Unlock()
	o := &f.outages
	before := len(o.failedUntil)
	if failed, ok := errors.AsType[*readError](err); ok && ctx.Err() == nil {
		o.failedUntil[f.w.nodes.Partition(failed.key)] = time.Now().Add(2 * f.w.addDistance(readTimeout))
	}
	if err == nil && before > 0 {
		for _, c := range changes {
			delete(o.failedUntil, f.w.nodes.Partition(c.key))
		}
	}
	if len(o.failedUntil) != before {
		o.listedAt = time.Time{}
		f.wakeEveryone()
	}
	return events, err
}

// noteResponse records whether a member has replied to a poll.
func (f *feed) noteResponse(m *member, replied bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if m.silent == replied {
		m.silent, f.outages.listedAt = !replied, time.Time{}
		f.wakeEveryone()
	}
}

// listUnreadable returns, in ascending order, the bucket's partitions in which no majority of the replicas replies to
// polls, or in which the last read failed. Reads alone would miss a partition whose replicas are all down, because no node
// reports its keys. Polls alone would miss replicas that are catching up.
func (f *feed) listUnreadable() []uint16 {
	f.mu.Lock()
	defer f.mu.Unlock()
	o, now := &f.outages, time.Now()
	if now.Sub(o.listedAt) < memberCheckInterval {
		return o.list
	}
	maps.DeleteFunc(o.failedUntil, func(_ uint16, until time.Time) bool { return now.After(until) })
	list := slices.AppendSeq(f.listWithoutMajority(), maps.Keys(o.failedUntil))
	slices.Sort(list)
	o.list, o.listedAt = slices.Compact(list), now
	return o.list
}

// listWithoutMajority returns the bucket's partitions in which at least half of the replicas are silent. The caller
// must hold f.mu.
func (f *feed) listWithoutMajority() (list []uint16) {
	isSilent := func(m *member) bool { return m != nil && m.silent }
	if !slices.ContainsFunc(slices.Collect(maps.Values(f.members)), isSilent) {
		return nil
	}
	return f.w.listSilentPartitions(f.bucket, func(id kv.NodeID) bool { return isSilent(f.members[id]) })
}

// listSilentPartitions returns a bucket's partitions in which isSilent holds for at least half of the replicas.
func (w *Hub) listSilentPartitions(bucket string, isSilent func(kv.NodeID) bool) (list []uint16) {
	first, end := w.nodes.PartitionRange(bucket)
	for p := first; p < end; p++ {
		owners, silent := w.nodes.Owners(bucket, uint16(p)), 0
		for _, id := range owners {
			if isSilent(id) {
				silent++
			}
		}
		if 2*silent >= len(owners) {
			list = append(list, uint16(p))
		}
	}
	return list
}

// reportUnreadable calls [Query.OnUnreadable] if a report is due. The repeated reports also serve as the heartbeat of a
// watch that has no cursor to send yet.
func (r *follower) reportUnreadable() error {
	if r.q.OnUnreadable == nil {
		return nil
	}
	list := r.f.listUnreadable()
	repeat := len(list) > 0 && time.Since(r.reportedAt) >= heartbeat/2
	if !repeat && slices.Equal(list, r.reported) {
		return nil
	}
	r.reported, r.reportedAt = list, time.Now()
	return r.q.OnUnreadable(list)
}
