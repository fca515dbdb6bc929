package peer

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// A view may be large, and when a layout changes many requests are refused at once. So
// a view travels once between two nodes, each way; whatever else needs it names it by
// its digest and waits for it to come:
//
//   - A node refuses with the whole view once, and then with [replyStale]. Who has not
//     got the view after a moment calls again with its own, and is shown it anew.
//   - A request that is to bring a view while another one does has [viewComes] in its
//     place. If that is of no use, the request is sent again with the view.

// viewComes stands in a fence for a view that another request brings.
const viewComes = "\x00"

// broughtFor is how long a view counts as on its way, or there.
const broughtFor = time.Second

// namedViewError is a refusal as by [message.StaleViewError], with a view that came
// another way.
type namedViewError struct{ digest uint64 }

func (e *namedViewError) Error() string {
	return fmt.Sprintf("the replica knows another set of layouts, %x", e.digest)
}

func decodeNamedView(b []byte) error {
	rd := wire.NewReader(b)
	named := &namedViewError{rd.Uint64()}
	return cmp.Or(closeMessage(rd, "refusal"), error(named))
}

// exchangedViews is what a client knows of the views that others have, and which it
// brought them. It is safe for concurrent use.
type exchangedViews struct {
	theirs arrivals[ring.View]

	mu      sync.Mutex
	brought map[kv.NodeID]broughtView
}

// broughtView is the last view that a node was brought.
type broughtView struct {
	digest uint64
	at     time.Time
}

// refused hands on why a node refused a request, once the view is known that it names.
func (x *exchangedViews) refused(err error, done func(error)) {
	if stale, ok := errors.AsType[*message.StaleViewError](err); ok {
		x.theirs.put(stale.View.Digest(), stale.View)
	}
	named, ok := errors.AsType[*namedViewError](err)
	if !ok {
		done(err)
		return
	}
	// A view that did not come seems to be one that knows nothing: so the node is brought
	// this one's, and shows its own again.
	x.theirs.await(named.digest, func(v ring.View, _ bool) {
		done(message.MarkNotRun(&message.StaleViewError{View: v}))
	})
}

// refusedNow is refused for who waits.
func (x *exchangedViews) refusedNow(err error) error {
	told := make(chan error, 1)
	x.refused(err, func(err error) { told <- err })
	return <-told
}

func (x *exchangedViews) note(of kv.NodeID, change func(*broughtView)) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.brought == nil {
		x.brought = make(map[kv.NodeID]broughtView)
	}
	b := x.brought[of]
	change(&b)
	x.brought[of] = b
}

// comes reports whether another request brings a node the view of the fence, or did so a
// moment ago. If not, this one is noted to do so.
func (x *exchangedViews) comes(to kv.NodeID, digest uint64) (comes bool) {
	now := time.Now()
	x.note(to, func(b *broughtView) {
		if comes = b.digest == digest && now.Sub(b.at) < broughtFor; !comes {
			b.digest, b.at = digest, now
		}
	})
	return comes
}

// bringing makes a call. If its fence has a whole view, the call leaves that out while another call brings it.
func bringing[R any](
	c *Client, to kv.NodeID, f message.Fence, call func(message.Fence, func(R, error)), done func(R, error),
) {
	if len(f.Full) == 0 {
		call(f, done)
		return
	}
	if !c.exchanged.comes(to, f.Digest) {
		call(f, func(got R, err error) {
			if err != nil { // it may not have come
				c.exchanged.note(to, func(b *broughtView) { b.at = time.Time{} })
			}
			done(got, err)
		})
		return
	}
	call(message.Fence{Digest: f.Digest, Full: []byte(viewComes)}, func(got R, err error) {
		if _, stale := errors.AsType[*message.StaleViewError](err); stale {
			call(f, done)
			return
		}
		done(got, err)
	})
}

// bringingNow is [bringing] for a call that is waited for.
func bringingNow[R any](c *Client, to kv.NodeID, f message.Fence, call func(message.Fence) (R, error)) (got R, err error) {
	bringing(c, to, f,
		func(f message.Fence, done func(R, error)) { done(call(f)) },
		func(r R, e error) { got, err = r, e })
	return got, err
}

func (c *Client) fetchBringing(
	ctx context.Context, to kv.NodeID, req message.FetchRequest, done func(message.FetchReply, error),
) {
	bringing(c, to, req.Fence, func(f message.Fence, done func(message.FetchReply, error)) {
		req.Fence = f
		c.fetchThere(ctx, to, req, done)
	}, done)
}

func (c *Client) storeBringing(ctx context.Context, to kv.NodeID, req message.StoreRequest, done func(error)) {
	bringing(c, to, req.Fence, func(f message.Fence, done func(struct{}, error)) {
		req.Fence = f
		c.storeThere(ctx, to, req, func(err error) { done(struct{}{}, err) })
	}, func(_ struct{}, err error) { done(err) })
}

// shownViews remembers which view each node was shown last. It is safe for concurrent
// use.
type shownViews struct {
	mu sync.Mutex
	to map[kv.NodeID]shownView
}

type shownView struct{ process, digest uint64 }

// first reports whether a node is to be shown a view, and notes that it was.
func (s *shownViews) first(to transport.Peer, digest uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := shownView{to.Process, digest}
	if s.to[to.ID] == now {
		return false
	}
	if s.to == nil {
		s.to = make(map[kv.NodeID]shownView)
	}
	s.to[to.ID] = now
	return true
}

// forget has a node be shown the view again.
func (s *shownViews) forget(id kv.NodeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.to, id)
}

// refuse tells a node why its request was not carried out.
func (s *Server) refuse(req *transport.Request, err error) {
	if stale, ok := errors.AsType[*message.StaleViewError](err); ok && !s.shown.first(req.From, stale.View.Digest()) {
		req.Reply(binary.BigEndian.AppendUint64([]byte{replyStale}, stale.View.Digest()))
		return
	}
	req.Reply(message.AppendError([]byte{replyRefusal}, err))
}

// teach merges a view that came along because ours was seen to be different, or waits for
// it to come.
func (s *Server) teach(from kv.NodeID, f message.Fence) error {
	if string(f.Full) == viewComes {
		learnt := make(chan error, 1)
		s.brought.await(f.Digest, func(err error, _ bool) { learnt <- err })
		return <-learnt
	}
	s.shown.forget(from) // it may have lost what it was shown
	v, err := ring.DecodeView(f.Full)
	if err != nil {
		err = fmt.Errorf("view of a peer: %w", err)
	} else {
		err = s.Learn(v)
	}
	s.brought.put(f.Digest, err)
	return err
}
