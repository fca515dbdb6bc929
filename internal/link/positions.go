package link

import (
	"encoding/binary"
	"maps"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// position says that the peer has all of this node's records up to a sequence number, which was current at the given time.
type position struct {
	sequence kv.Moment
	at       time.Time
}

func chooseLater(a, b position) position {
	if a.sequence > b.sequence || (a.sequence == b.sequence && a.at.After(b.at)) {
		return a
	}
	return b
}

func chooseEarlier(a, b position) position {
	if chooseLater(a, b) == a {
		return b
	}
	return a
}

// positions holds the position of every partition. Most share the position of the change log. A partition is *behind* if the
// log has not delivered one of its changes, and only a scan can then advance it.
type positions struct {
	log        position // every earlier change in the log is acknowledged, or has put its partition behind
	firstLog   position // likewise, but without the changes that this node has deferred to another sender
	partitions []partitionState
	scannedAt  time.Time // when the scan of a partition last succeeded
}

type partitionState struct {
	own      position
	isBehind bool
	misses   uint64    // counts the calls of markBehind
	deferred kv.Moment // no later change in the log was deferred to another sender

	failures int // of consecutive scans
	failure  error
	retryAt  time.Time
}

func (p *positions) find(partition int) position {
	s := &p.partitions[partition]
	if s.isBehind {
		return s.own
	}
	return chooseLater(s.own, p.log)
}

// hasDeferred reports whether a change from the log may still wait for another sender.
func (p *positions) hasDeferred(partition int) bool {
	return p.partitions[partition].deferred > p.find(partition).sequence
}

// findDelivered is like find, but is not held back by the changes that other partitions have deferred.
func (p *positions) findDelivered(partition int) kv.Moment {
	if p.partitions[partition].isBehind || p.hasDeferred(partition) {
		return p.find(partition).sequence
	}
	return max(p.find(partition).sequence, p.firstLog.sequence)
}

// markBehind must be called before the log's position passes the change that was not delivered.
func (p *positions) markBehind(partition int) {
	s := &p.partitions[partition]
	s.own, s.isBehind, s.misses = p.find(partition), true, s.misses+1
}

// finishScan records a fully acknowledged scan. began and misses are the values from before it.
func (p *positions) finishScan(partition int, began position, misses uint64) {
	s := &p.partitions[partition]
	*s = partitionState{own: began, isBehind: s.misses != misses, misses: s.misses, deferred: s.deferred}
}

// findFailure returns what blocks a partition. Its last failure does not count while the retry only waits behind scans that
// succeed. Otherwise a short outage would make the link look blocked for the rest of a long copy.
func (p *positions) findFailure(s *partitionState) error {
	if p.scannedAt.After(s.retryAt) {
		return nil
	}
	return s.failure
}

// resetBackoff makes all failed scans due, because the peer has returned.
func (p *positions) resetBackoff() {
	for i := range p.partitions {
		s := &p.partitions[i]
		s.failures, s.retryAt = min(s.failures, 1), time.Now()
	}
}

func (p *positions) listSequences() []kv.Moment {
	all := make([]kv.Moment, len(p.partitions))
	for i := range all {
		all[i] = p.find(i).sequence
	}
	return all
}

// measureLag returns the age of the oldest position, and the same without the partitions whose scans fail.
func (p *positions) measureLag(now time.Time) (all, moving time.Duration) {
	for i := range p.partitions {
		age := now.Sub(p.find(i).at)
		if all = max(all, age); p.partitions[i].failures == 0 {
			moving = max(moving, age)
		}
	}
	return all, moving
}

// appendTo appends the positions as runs of equal ones. There is usually one run.
func (p *positions) appendTo(dst []byte) []byte {
	for first, end := 0, 0; first < len(p.partitions); first = end {
		at := p.find(first)
		for end < len(p.partitions) && p.find(end) == at {
			end++
		}
		dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(end-first)), uint64(at.sequence))
		dst = binary.AppendVarint(dst, at.at.UnixMilli())
	}
	return dst
}

// readPositions returns positions that are all behind, because the change log does not survive a restart.
func readPositions(rd *wire.Reader) (p positions) {
	for rd.Len() > 0 {
		count := rd.Count(0, ring.MaxPartitions-len(p.partitions))
		at := position{sequence: kv.Moment(rd.Uvarint()), at: time.UnixMilli(rd.Varint())}
		for range count {
			p.partitions = append(p.partitions, partitionState{own: at, isBehind: true})
		}
	}
	return p
}

const (
	// A node of the peer counts as sending for reportLifetime after its last heartbeat.
	reportLifetime = 15 * time.Second
	// releaseMargin covers the time that a heartbeat travels, and that the peer's slowest replica takes to store a record.
	releaseMargin = 3 * time.Second
	maxReports    = 2 * ring.MaxMembers
)

// releaser delays positions until the peer has offered the records back. Otherwise a tombstone would never disappear:
//
//  1. This cluster sends it, and garbage-collects it.
//  2. The peer offers it as one of its own changes, finds it missing, sends it, and garbage-collects it.
//  3. This cluster does the same.
//
// Safety does not depend on the delay.
type releaser struct {
	released, waiting []kv.Moment
	waitingSince      time.Time
	reports           map[kv.NodeID]report
}

// report says that a node of the peer has offered all that it stored before the time covered.
type report struct{ received, covered time.Time }

func (r *releaser) noteHeartbeat(h Heartbeat, now time.Time) {
	if _, known := r.reports[h.Node]; known || len(r.reports) < maxReports {
		r.reports[h.Node] = report{received: now, covered: now.Add(-h.Lag)}
	}
}

func (r *releaser) releasePositions(current []kv.Moment, now time.Time) {
	maps.DeleteFunc(r.reports, func(_ kv.NodeID, p report) bool { return now.Sub(p.received) > reportLifetime })
	covered := now
	for _, p := range r.reports {
		if p.covered.Before(covered) {
			covered = p.covered
		}
	}
	if covered.Sub(r.waitingSince) >= releaseMargin { // rule round-trip
		r.released, r.waiting, r.waitingSince = r.waiting, current, now
	}
}
