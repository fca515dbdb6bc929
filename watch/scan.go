package watch

import (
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

// errBegins says that deletes were forgotten of which the client may not have heard.
var errBegins = errors.New("deletes were forgotten since the cursor was given")

const (
	scanTime  = 20 * time.Second // for one node to answer
	eventPage = 64               // events that are read before the first of them is sent
)

// A taker gets events, and the cursor from which to go on once it has sent them. Its error ends the
// scan, which can go on from the last cursor.
type taker func(events []*Event, c Cursor) error

// scan has nodes look through their records for what a client or a feed was not told.
type scan struct {
	*Watches

	bucket, prefix string
	c              Cursor
	tell           func(context.Context, []*change) ([]*Event, error) // reads what keys are now
	take           taker
}

// run scans what the nodes hold that are lacking, or goes on with the scan that the cursor is in. It returns
// where the client is then.
func (s *scan) run(ctx context.Context, lacking []kv.NodeID) (Cursor, error) {
	if len(s.c.Until) > 0 {
		lacking = nil
		for _, d := range s.c.Until {
			lacking = append(lacking, kv.NodeID(d.Actor))
		}
	}
	if err := s.begin(ctx, lacking); err != nil {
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

// begin asks the nodes how far they remember, and notes what time it is there. A node that does not answer keeps
// its position.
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
		return errAway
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

// step tells what has changed in the next leaves.
func (s *scan) step(ctx context.Context) error {
	asked := make([]kv.NodeID, 0, len(s.c.Until))
	for _, d := range s.c.Until {
		asked = append(asked, kv.NodeID(d.Actor))
	}
	replies := s.ask(ctx, asked, ScanRequest{Bucket: s.bucket, Prefix: s.prefix, Next: s.c.Next})
	next, news := make(map[kv.NodeID]Leaf), []kv.News(nil)
	for _, id := range asked {
		r, ok := replies[id]
		if !ok { // it is asked again from its old position
			s.c.Until = without(s.c.Until, id)
			continue
		}
		next[id], news = r.Next, append(news, r.News...)
	}
	if len(next) == 0 {
		return errAway
	}
	upto := first(next)
	if upto <= s.c.Next {
		return fmt.Errorf("a scan stands still at leaf %d", upto)
	}
	news = slices.DeleteFunc(news, func(n kv.News) bool { return LeafOf(s.nodes.Partition(n.Key), n.Key) >= upto })
	after := s.c
	after.Next = upto
	return s.tellAll(ctx, gather(news, s.prefix), after)
}

// tellAll sends events of changes. Once all are sent, the client is further.
func (s *scan) tellAll(ctx context.Context, changes []*change, after Cursor) error {
	for len(changes) > eventPage {
		events, err := s.tell(ctx, changes[:eventPage])
		if err == nil {
			err = s.take(events, s.c)
		}
		if err != nil {
			return err
		}
		changes = changes[eventPage:]
	}
	events, err := s.tell(ctx, changes)
	if err == nil {
		err = s.take(events, after)
	}
	if err == nil {
		s.c = after
	}
	return err
}

// ask has nodes answer at once, each from its own position. Nodes that fail are left out.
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
