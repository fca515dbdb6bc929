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
var errBegins = errors.New("deletes were forgotten since the cursor was given")

// errNoReply means that none of the nodes in a scan has replied.
var errNoReply = errors.New("no node replied to the scan")

const (
	scanTime  = 20 * time.Second // limit for one node's reply
	eventPage = 64               // number of events that are read and sent together
)

// A sendFunc receives a batch of events and the cursor from which to resume after them. An error stops the
// scan, which can resume from the last cursor.
type taker func(events []*Event, c Cursor) error

// scan has nodes search their records for changes that a client or a feed has missed.
type scan struct {
	*Watches

	bucket, prefix string
	c              Cursor
	tell           func(context.Context, []*change) ([]*Event, error) // reads the current state of the changed keys
	take           taker
}

// run scans the nodes in lacking, or resumes the cursor's unfinished scan. It returns the client's new
// cursor.
func (s *scan) run(ctx context.Context, lacking []kv.NodeID) (Cursor, error) {
	asked := lacking
	if len(s.c.Until) > 0 {
		asked = s.c.scanning()
	}
	switch err := s.begin(ctx, asked); {
	case errors.Is(err, errNoReply) && ctx.Err() == nil:
		return s.c.abandonScan(lacking)
	case err != nil:
		return s.c, err
	}
	for end := Leaf(s.nodes.Partitions() * merkle.Leaves); s.c.Next < end; {
		if err := s.step(ctx); err != nil {
			return s.c, err
		}
	}
	s.c = s.c.scanned()
	return s.c, s.take(nil, s.c)
}

// startScan fetches the nodes' removal histories and current sequence numbers, and checks that the cursor can
// resume. A node that does not reply keeps its old position.
func (s *scan) begin(ctx context.Context, lacking []kv.NodeID) error {
	end := Leaf(s.nodes.Partitions() * merkle.Leaves)
	replies := s.ask(ctx, lacking, ScanRequest{Bucket: s.bucket, Next: end, Begins: true})
	memories, until := make(map[kv.NodeID]Memory), Positions(nil)
	for _, id := range slices.Sorted(maps.Keys(replies)) {
		memories[id] = replies[id].Memory
		if m := at(s.c.Until, id); m != 0 {
			until = until.Merge(position(id, m))
		} else {
			until = until.Merge(position(id, replies[id].Until))
		}
	}
	if len(until) == 0 {
		return errNoReply
	}
	owners := func(p uint16) []kv.NodeID { return s.nodes.Owners(s.bucket, p) }
	current := func(id kv.NodeID) bool { return !slices.Contains(lacking, id) }
	switch s.c.judge(s.nodes.Partitions(), owners, memories, current) {
	case begins:
		return errBegins
	case unsure:
		return errAway
	case goesOn:
	}
	s.c.Until = until
	return nil
}

// scanNext sends the events for the next range of Merkle leaves.
func (s *scan) step(ctx context.Context) error {
	asked := s.c.scanning()
	replies := s.ask(ctx, asked, ScanRequest{Bucket: s.bucket, Prefix: s.prefix, Next: s.c.Next})
	if len(replies) == 0 {
		return errNoReply
	}
	next, news := make(map[kv.NodeID]Leaf), []kv.News(nil)
	for _, id := range asked {
		r, ok := replies[id]
		if !ok { // a later scan restarts this node from its old position
			s.c.Until = without(s.c.Until, id)
			continue
		}
		next[id], news = r.Next, append(news, r.News...)
	}
	upto := first(next)
	if upto <= s.c.Next {
		return fmt.Errorf("a scan stands still at leaf %d", upto)
	}
	news = slices.DeleteFunc(news, func(n kv.News) bool { return s.leafOf(n.Key) >= upto })
	return s.sendPages(ctx, gather(news, s.prefix), upto)
}

func (s *scan) leafOf(key kv.Key) Leaf { return LeafOf(s.nodes.Partition(key), key) }

// sendPages sends the events of all changes before the leaf upto. They go in the order of their leaves, so that the cursor
// advances with each page.
func (s *scan) sendPages(ctx context.Context, changes []*change, upto Leaf) error {
	slices.SortStableFunc(changes, func(a, b *change) int { return cmp.Compare(s.leafOf(a.key), s.leafOf(b.key)) })
	for {
		page, after := changes, s.c
		after.Next = upto
		if len(changes) > eventPage {
			page, changes = changes[:eventPage], changes[eventPage:]
			after.Next, after.Partial = s.leafOf(changes[0].key), true
		}
		events, err := s.tell(ctx, page)
		if err == nil {
			err = s.take(events, after)
		}
		if err != nil {
			return err
		}
		if s.c.Next = after.Next; !after.Partial {
			return nil
		}
	}
}

// requestAll sends req to the nodes concurrently, each with the cursor's position for that node. Nodes that
// fail have no entry in the result.
func (s *scan) ask(ctx context.Context, nodes []kv.NodeID, req ScanRequest) map[kv.NodeID]ScanReply {
	ctx, cancel := context.WithTimeout(ctx, scanTime)
	defer cancel()
	var mu sync.Mutex
	var asking sync.WaitGroup
	replies := make(map[kv.NodeID]ScanReply)
	for _, id := range nodes {
		asking.Go(func() {
			s.takeTurn("scan", uint64(id))
			own := req
			own.Since = at(s.c.Heard, id)
			reply, err := s.nodes.Scan(ctx, id, own)
			if err == nil {
				mu.Lock()
				defer mu.Unlock()
				replies[id] = reply
			}
		})
	}
	asking.Wait()
	return replies
}
