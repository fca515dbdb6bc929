package watch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// errMustReset means that the client may have missed deletes that have since been garbage-collected.
var errMustReset = errors.New("deletes were garbage-collected after the cursor was issued")

// errNoReply means that none of the nodes in a scan has replied.
var errNoReply = errors.New("no node replied to the scan")

const (
	scanTimeout = 20 * time.Second // how long to wait for one node's reply to a scan request
	eventPage   = 64               // number of events that are read and sent together
)

// A sendFunc receives a batch of events and the cursor from which to resume after them. An error stops the
// scan, which can resume from the last cursor.
type sendFunc func(events []*Event, c Cursor) error

// scan asks nodes to search their stored records for changes that a watcher has missed.
type scan struct {
	*Hub

	bucket, prefix string
	c              Cursor
	read           func(context.Context, []*change) ([]*Event, error) // reads the current state of the changed keys
	send           sendFunc
	isSilent       func(kv.NodeID) bool // reports whether a node has failed to reply to its last poll
}

func (s *scan) endLeaf() Leaf { return Leaf(s.nodes.Partitions() * merkle.Leaves) }

// run brings the client up to date by asking nodes to scan their records, and returns the client's new
// cursor. If the cursor holds an unfinished scan, run resumes that scan. Otherwise it starts a scan on the
// nodes listed in lacking.
func (s *scan) run(ctx context.Context, lacking []kv.NodeID) (Cursor, error) {
	asked := lacking
	if len(s.c.Until) > 0 {
		asked = s.c.scanningNodes()
	}
	switch err := s.startScan(ctx, asked, lacking); {
	case errors.Is(err, errNoReply) && ctx.Err() == nil:
		return s.c.abandonScan(lacking)
	case err != nil:
		return s.c, err
	}
	for s.c.Next < s.endLeaf() {
		if err := s.scanNext(ctx); err != nil {
			return s.c, err
		}
	}
	s.c = s.c.finishScan()
	return s.c, s.send(nil, s.c)
}

// startScan prepares a scan for the changes that the client has missed. It asks each node in asked for
// two things:
//
//   - The node's current sequence number. The scan will cover the node's changes up to that number.
//   - Which of the node's tombstones have been garbage-collected. startScan fails if the client may have
//     missed one of those deletes.
//
// A node that does not reply is left out of the scan, so the cursor does not advance for that node.
func (s *scan) startScan(ctx context.Context, asked, lacking []kv.NodeID) error {
	replies := s.requestHistories(ctx, asked)
	var until Positions
	for _, id := range slices.Sorted(maps.Keys(replies)) {
		if m := positionOf(s.c.Until, id); m != 0 {
			until = until.Merge(singlePosition(id, m))
		} else {
			until = until.Merge(singlePosition(id, replies[id].Until))
		}
	}
	if len(until) == 0 {
		return errNoReply
	}
	if err := s.checkHistories(ctx, replies, slices.Concat(asked, lacking)); err != nil {
		return err
	}
	s.c.Until = until
	return nil
}

// scanNext sends the events for the next range of Merkle leaves.
func (s *scan) scanNext(ctx context.Context) error {
	asked := s.c.scanningNodes()
	replies := s.requestAll(ctx, asked, ScanRequest{Bucket: s.bucket, Prefix: s.prefix, Next: s.c.Next, WantHistory: len(s.c.Delivered) > 0})
	if len(replies) == 0 {
		return errNoReply
	}
	next, news := make(map[kv.NodeID]Leaf), []kv.News(nil)
	for _, id := range asked {
		r, ok := replies[id]
		// Continue the scan without a node that did not reply. The cursor keeps its old sequence number for
		// that node, so a later scan finds the node's changes.
		if !ok {
			s.c.Until = withoutNode(s.c.Until, id)
			continue
		}
		next[id], news = r.Next, append(news, r.Changes...)
	}
	upto := minLeaf(next)
	if upto <= s.c.Next {
		return fmt.Errorf("scan makes no progress at leaf %d", upto)
	}
	if s.isOvertaken(replies, upto) {
		return errMustReset
	}
	news = slices.DeleteFunc(news, func(n kv.News) bool { return s.leafOf(n.Key) >= upto })
	changes, holders := groupByKey(news, s.prefix), s.c.scanningNodes()
	for _, c := range changes {
		c.holders = holders
	}
	return s.sendPages(ctx, changes, upto)
}

func (s *scan) leafOf(key kv.Key) Leaf { return LeafOf(s.nodes.Partition(key), key) }

// sendPages reads the changed keys and sends their events to the client, a page at a time. It sends the keys
// in the order of their Merkle leaves, so that each page advances the cursor's scan position. After the last
// page, that position is the leaf upto.
func (s *scan) sendPages(ctx context.Context, changes []*change, upto Leaf) error {
	slices.SortStableFunc(changes, func(a, b *change) int { return cmp.Compare(s.leafOf(a.key), s.leafOf(b.key)) })
	for {
		page, after := changes, s.c
		after.Next = upto
		if len(changes) > eventPage {
			page, changes = changes[:eventPage], changes[eventPage:]
			after.Next, after.Partial = s.leafOf(changes[0].key), true
		}
		events, err := s.read(ctx, page)
		if err == nil {
			err = s.send(events, after)
		}
		if err != nil {
			return err
		}
		if s.c.Next = after.Next; !after.Partial {
			return nil
		}
	}
}

// requestAll sends req to the nodes concurrently, with Since set to the cursor's sequence number for each
// node. Nodes that fail have no entry in the result.
func (s *scan) requestAll(ctx context.Context, nodes []kv.NodeID, req ScanRequest) map[kv.NodeID]ScanReply {
	ctx, cancel := context.WithTimeout(ctx, s.addDistance(scanTimeout))
	defer cancel()
	var mu sync.Mutex
	var wg sync.WaitGroup
	replies := make(map[kv.NodeID]ScanReply)
	for _, id := range nodes {
		wg.Go(func() {
			s.yieldToSim("scan", uint64(id))
			own := req
			own.Since = positionOf(s.c.Delivered, id)
			reply, err := s.nodes.Scan(ctx, id, own)
			if err == nil {
				mu.Lock()
				defer mu.Unlock()
				replies[id] = reply
			}
		})
	}
	wg.Wait()
	return replies
}

// minLeaf returns the smallest leaf in next.
func minLeaf(next map[kv.NodeID]Leaf) Leaf { return slices.Min(slices.Collect(maps.Values(next))) }
