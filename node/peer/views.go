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

// A view (the set of cluster layouts that a node knows) can be large, and a layout change makes many requests
// fail at the same time. Two nodes therefore send each other a view only once in each direction. Other
// messages name the view by its digest and wait for it to arrive:
//
//   - A server includes its full view in the first rejection, and sends only the digest ([replyStale])
//     afterwards. If the client does not receive the view in time, it retries with its own full view, which
//     makes the server send its view again.
//   - While one request carries the client's view, other requests carry the placeholder [viewInFlight]. A
//     request that is still rejected is resent with the full view.

// viewInFlight replaces the full view in a fence while another request is carrying that view.
const viewComes = "\x00"

// sentViewTTL is how long after sending a view the client assumes that the peer has it or is about to receive
// it.
const broughtFor = time.Second

// staleDigestError is like [message.StaleViewError], but holds only the digest of the replica's view. The
// view itself arrives in another reply.
type namedViewError struct{ digest uint64 }

func (e *namedViewError) Error() string {
	return fmt.Sprintf("the replica knows another set of layouts, %x", e.digest)
}

func decodeNamedView(b []byte) error {
	rd := wire.NewReader(b)
	named := &namedViewError{rd.Uint64()}
	return cmp.Or(closeMessage(rd, "refusal"), error(named))
}

// viewExchange records the views that a client has received from its peers and sent to them. It is safe for
// concurrent use.
type exchangedViews struct {
	theirs arrivals[ring.View]

	mu      sync.Mutex
	brought map[kv.NodeID]broughtView
}

// sentView records the last view that the client sent to a node.
type broughtView struct {
	digest uint64
	at     time.Time
}

// resolveError passes a request's error to done. If the error names a view only by its digest, resolveError
// first waits for that view and converts the error to a [message.StaleViewError].
func (x *exchangedViews) refused(err error, done func(error)) {
	if stale, ok := errors.AsType[*message.StaleViewError](err); ok {
		x.theirs.put(stale.View.Digest(), stale.View)
	}
	named, ok := errors.AsType[*namedViewError](err)
	if !ok {
		done(err)
		return
	}
	// If the view does not arrive, v is empty. The caller then sends its own full view, which makes the peer
	// send its view again.
	x.theirs.await(named.digest, func(v ring.View, _ bool) {
		done(message.MarkNotRun(&message.StaleViewError{View: v}))
	})
}

// resolveErrorSync is the blocking form of resolveError.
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

// checkInFlight reports whether another request is carrying the view to a node, or did so recently. If not,
// it records that the caller's request will carry the view.
func (x *exchangedViews) comes(to kv.NodeID, digest uint64) (comes bool) {
	now := time.Now()
	x.note(to, func(b *broughtView) {
		if comes = b.digest == digest && now.Sub(b.at) < broughtFor; !comes {
			b.digest, b.at = digest, now
		}
	})
	return comes
}

// sendViewOnce makes a call with fence f. If f has a full view that another call is already carrying to the
// same node, it sends a placeholder instead, and resends the full view only if the node still rejects the
// call.
func bringing[R any](
	c *Client, to kv.NodeID, f message.Fence, call func(message.Fence, func(R, error)), done func(R, error),
) {
	if len(f.Full) == 0 {
		call(f, done)
		return
	}
	if !c.exchanged.comes(to, f.Digest) {
		call(f, func(got R, err error) {
			if err != nil { // the view may not have arrived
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

// sendViewOnceSync is the blocking form of [sendViewOnce].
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

// repliedViews records the last full view that the server sent to each node in a reply. It is safe for
// concurrent use.
type shownViews struct {
	mu sync.Mutex
	to map[kv.NodeID]shownView
}

type shownView struct{ process, digest uint64 }

// markSent records that a view is being sent to a peer. It returns false if that process has already been
// sent this view.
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

// forget makes the next rejection to a node include the full view again.
func (s *shownViews) forget(id kv.NodeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.to, id)
}

// replyError replies to req with err. For a stale view error it sends only the digest if the peer has already
// been sent the view.
func (s *Server) refuse(req *transport.Request, err error) {
	if stale, ok := errors.AsType[*message.StaleViewError](err); ok && !s.shown.first(req.From, stale.View.Digest()) {
		req.Reply(binary.BigEndian.AppendUint64([]byte{replyStale}, stale.View.Digest()))
		return
	}
	req.Reply(message.AppendError([]byte{replyRefusal}, err))
}

// learnView merges the full view that a peer attached to its request after a view mismatch. If the fence has
// only the placeholder, learnView waits for the request that carries the view.
func (s *Server) teach(from kv.NodeID, f message.Fence) error {
	if string(f.Full) == viewComes {
		learnt := make(chan error, 1)
		s.brought.await(f.Digest, func(err error, _ bool) { learnt <- err })
		return <-learnt
	}
	s.shown.forget(from) // the peer may have missed the reply with this node's view
	v, err := ring.DecodeView(f.Full)
	if err != nil {
		err = fmt.Errorf("view of a peer: %w", err)
	} else {
		err = s.Learn(v)
	}
	s.brought.put(f.Digest, err)
	return err
}
