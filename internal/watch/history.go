package watch

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file decides whether a watcher may have missed a delete whose tombstone has been garbage-collected.
//
// Only the nodes that held the tombstone know whether a cursor had passed it. Suppose that they collect it while a watcher is
// disconnected, and then leave or lose their disks. Their successors have collected nothing, and would let the watcher
// keep the key. So every other node records a gap in its own history, and a cursor passes a gap only if some replica of the
// partition vouches for it: one that has had no gap and no new disk since the cursor's position.

// RemovalHistory tells which past changes a node cannot report.
type RemovalHistory struct {
	// Floor is the first sequence number on the node's present disk. Earlier changes were lost with a former
	// disk.
	Floor  kv.Moment
	Reaped map[uint16]kv.Moment // by partition, a bound on the sequence numbers of the garbage-collected records with the prefix
	// Gaps holds, by partition, the sequence number up to which other nodes may have collected records that this one did not hold.
	// If the request has no position on that disk, it lists every partition that has ever had a collection. It is nil
	// unless the request has asked for the history.
	Gaps map[uint16]kv.Moment
}

// probeTimeout limits the wait for a member to show that it is still reachable.
const probeTimeout = time.Second

func (h RemovalHistory) rulesOutGap(partition uint16) bool {
	return h.Gaps != nil && h.Gaps[partition] == 0
}

// verdict says whether a client may resume its watch from its cursor, or must start over.
type verdict uint8

const (
	canResume   verdict = iota
	unconfirmed         // no replica vouches for the cursor, but nothing suggests a collection either
	undecided           // too few nodes replied to tell whether the client can resume
	mustReset           // the client may have missed garbage-collected deletes, and must start over
)

// checkResume decides whether a client may resume its watch from the cursor c. The client must start over if
// it may have missed a delete whose tombstone has since been garbage-collected in the partitions [first, end).
//
// histories holds the replies so far. isLogged must report whether the client will receive a node's changes from the feed's
// log, which outlasts their collection. The result unasked lists the replicas whose histories could change the verdict.
func (c Cursor) checkResume(
	first, end int, owners func(uint16) []kv.NodeID, histories map[kv.NodeID]RemovalHistory, isLogged func(kv.NodeID) bool,
) (out verdict, unasked []kv.NodeID) {
	for p := first; p < end; p++ {
		replicas := owners(uint16(p))
		v := c.checkPartition(uint16(p), replicas, histories, isLogged)
		out = max(out, v)
		for _, id := range replicas {
			if _, asked := histories[id]; v != canResume && !asked && !slices.Contains(unasked, id) {
				unasked = append(unasked, id)
			}
		}
	}
	return out, unasked
}

func (c Cursor) checkPartition(
	p uint16, owners []kv.NodeID, histories map[kv.NodeID]RemovalHistory, isLogged func(kv.NodeID) bool,
) verdict {
	if c.scanSkipsCollected(p, owners, histories, isLogged) {
		isLogged = func(kv.NodeID) bool { return false }
	}
	unaware, vouched := 0, false
	for _, o := range owners {
		m, asked := histories[o]
		since, reported := c.deliveredUpTo(o, p)
		switch {
		case !reported:
			return canResume // The client has received no keys from this partition yet, so no delete there can affect it.
		case !asked:
		case since == 0 && m.rulesOutGap(p): // nothing was ever collected in the partition
			vouched = true
		case since < m.Floor:
			unaware++
		case since < m.Reaped[p] && !isLogged(o):
			return mustReset
		case since < m.Gaps[p]:
			unaware++
		default:
			vouched = true
		}
	}
	switch {
	case vouched:
		return canResume
	case 2*unaware > len(owners):
		return mustReset
	case unaware > 0:
		return undecided
	}
	return c.checkWithoutReplicas(p, histories)
}

// scanSkipsCollected reports whether a scan would move the cursor past a record that a replica has collected. The log then
// cannot supply that delete: if the scanned replica reported it first, the reports of the others count as duplicates.
func (c Cursor) scanSkipsCollected(
	p uint16, owners []kv.NodeID, histories map[kv.NodeID]RemovalHistory, isLogged func(kv.NodeID) bool,
) bool {
	return slices.ContainsFunc(owners, func(id kv.NodeID) bool {
		since, _ := c.deliveredUpTo(id, p)
		return !isLogged(id) && since < histories[id].Reaped[p]
	})
}

// checkWithoutReplicas decides about a partition from the histories of other nodes, which may be its former or future replicas.
func (c Cursor) checkWithoutReplicas(p uint16, histories map[kv.NodeID]RemovalHistory) verdict {
	out := canResume
	for id, m := range histories {
		switch since, _ := c.deliveredUpTo(id, p); {
		case since < m.Gaps[p], since > 0 && since < m.Reaped[p]:
			return undecided
		case m.Floor > since:
			out = unconfirmed
		}
	}
	return out
}

// requestHistories asks nodes for their histories and current sequence numbers, without a scan.
func (s *scan) requestHistories(ctx context.Context, nodes []kv.NodeID) map[kv.NodeID]ScanReply {
	return s.requestAll(ctx, nodes, ScanRequest{Bucket: s.bucket, Prefix: s.prefix, Next: s.endLeaf(), WantHistory: true})
}

func extractHistories(replies map[kv.NodeID]ScanReply) map[kv.NodeID]RemovalHistory {
	histories := make(map[kv.NodeID]RemovalHistory, len(replies))
	for id, r := range replies {
		histories[id] = r.History
	}
	return histories
}

// checkHistories returns nil if the cursor may move on at the nodes that have replied. It asks further replicas if necessary.
// unlogged lists the nodes whose changes the feed's log cannot supply.
func (s *scan) checkHistories(ctx context.Context, replies map[kv.NodeID]ScanReply, unlogged []kv.NodeID) error {
	histories := extractHistories(replies)
	owners := func(p uint16) []kv.NodeID { return s.nodes.Owners(s.bucket, p) }
	isLogged := func(id kv.NodeID) bool { return !slices.Contains(unlogged, id) }
	first, limit := s.nodes.PartitionRange(s.bucket)
	v, unasked := s.c.checkResume(first, limit, owners, histories, isLogged)
	// A reply can raise doubts about another partition, which only that partition's replicas can settle.
	for tried := []kv.NodeID(nil); ; {
		unasked = slices.DeleteFunc(unasked, func(id kv.NodeID) bool { return s.isSilent(id) || slices.Contains(tried, id) })
		if len(unasked) == 0 {
			break
		}
		tried = append(tried, unasked...)
		call, cancel := context.WithTimeout(ctx, s.addDistance(pollGrace))
		maps.Copy(histories, extractHistories(s.requestHistories(call, unasked)))
		cancel()
		v, unasked = s.c.checkResume(first, limit, owners, histories, isLogged)
	}
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case v == mustReset:
		return errMustReset
	case v == undecided:
		return errUnavailable
	}
	return nil
}

// isOvertaken reports whether a replica has collected an undelivered record after the scan began, but before the scan got there.
// The replies cover the leaves from the cursor's position up to the given one.
func (s *scan) isOvertaken(replies map[kv.NodeID]ScanReply, upto Leaf) bool {
	for id, r := range replies {
		for p, mark := range r.History.Reaped {
			since, reported := s.c.deliveredUpTo(id, p)
			isCovered := s.c.Next.partition() <= p && p <= (upto-1).partition()
			if isCovered && reported && r.History.Floor <= since && since < mark && slices.Contains(s.nodes.Owners(s.bucket, p), id) {
				return true
			}
		}
	}
	return false
}

func (f *feed) isSilent(id kv.NodeID) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.members[id] != nil && f.members[id].silent
}

// isFollowed reports whether the log has the member's changes, except for those of the poll in progress.
func (f *feed) isFollowed(m *member) bool {
	return !m.tried || (m.reachable && time.Since(m.polledAt) < pollWait+f.w.addDistance(pollGrace))
}

// mayBeOutrun reports whether a delete at m could have been collected since its last reply. A poll takes a while to time out, so
// a member that is cut off still counts as followed. Half of the retention is left as a margin for clocks.
func (f *feed) mayBeOutrun(m *member) bool {
	return !m.tried || time.Since(m.polledAt) > f.w.nodes.Retention(f.bucket)/2
}

// newScan returns a scan from the end of the log. isComplete reports whether the feed has followed all members since its last
// poll of m. Each delete then reaches the log, and m's gaps need no check.
func (f *feed) newScan(ctx context.Context, m *member) (s *scan, isComplete bool) {
	var doubtful []kv.NodeID
	f.mu.Lock()
	s, isComplete = &scan{Hub: f.w, bucket: f.bucket, isSilent: f.isSilent}, m.polledAt.After(f.lostAt)
	for id, other := range f.members {
		s.c = s.c.advanceNode(id, other.polledUpTo)
		isComplete = isComplete && f.isFollowed(other)
		if other != m && f.mayBeOutrun(other) {
			doubtful = append(doubtful, id)
		}
	}
	f.mu.Unlock()
	if !isComplete || len(doubtful) == 0 {
		return s, isComplete
	}
	slices.Sort(doubtful)
	ctx, cancel := context.WithTimeout(ctx, f.w.addDistance(probeTimeout))
	defer cancel()
	return s, len(s.requestAll(ctx, doubtful, ScanRequest{Bucket: f.bucket, Next: s.endLeaf()})) == len(doubtful)
}

// checkGap returns nil if the log may continue past a member's latest gap. The feed checks that once for all its clients.
func (f *feed) checkGap(ctx context.Context, id kv.NodeID, m *member) error {
	s, isComplete := f.newScan(ctx, m)
	if isComplete {
		return nil
	}
	replies := s.requestHistories(ctx, []kv.NodeID{id})
	if len(replies) == 0 {
		return errNoReply
	}
	return s.checkHistories(ctx, replies, nil)
}

// skipIfCollected handles the failure of a check or scan for the log. If the log may lack a collected delete, it skips the
// member's changes, so that each client must check its own cursor.
func (f *feed) skipIfCollected(ctx context.Context, id kv.NodeID, m *member, cause error) error {
	if !errors.Is(cause, errMustReset) {
		return cause
	}
	r, err := f.requestChanges(ctx, id, m, 0)
	if err == nil {
		f.restartMember(m, r.Until, true)
	}
	return err
}

// dropMember forgets a node that has left the cluster. The caller must hold f.mu.
func (f *feed) dropMember(id kv.NodeID, m *member) {
	m.cancel()
	delete(f.members, id)
	f.departed = f.departed.Merge(singlePosition(id, m.logStart))
	if !f.isFollowed(m) || f.mayBeOutrun(m) {
		f.lostAt = time.Now()
	}
	for _, other := range f.members {
		other.gapAtDeparture = other.gap
	}
}

// findEntryPoints returns the position that the cursor c needs at each member before its client may read the log. The log
// passes gaps because it has the deletes, or because they came before its start. In the second case, a client normally finds
// out by a scan. If the node to scan is unreachable or has left, the client must check the others' gaps for itself. The
// caller must hold f.mu.
func (f *feed) findEntryPoints(c Cursor) func(*member) kv.Moment {
	for id, m := range f.members {
		if heard := positionOf(c.Delivered, id); !m.reachable && heard < m.logStart && !c.IsZero() {
			return func(m *member) kv.Moment { return max(m.logStart, m.gap) }
		}
	}
	if !c.Delivered.Dominates(f.departed) {
		return func(m *member) kv.Moment { return max(m.logStart, m.gapAtDeparture) }
	}
	return func(m *member) kv.Moment { return m.logStart }
}
