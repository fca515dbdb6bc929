package peer

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// A server rejects a request if the client's view (the set of ring layouts that it knows) differs from its
// own. The two nodes then exchange their views. A view can be large, and a layout change makes many requests
// fail at once, so each node sends its view only once:
//
//   - The server attaches its view to the first rejection. Later rejections carry only the view's digest
//     ([replyStale]), and the client waits for the first one. If it waits too long, the client retries with
//     its own view attached, and the server then sends its view again.
//   - The client attaches its view to one request. Concurrent requests carry the placeholder [viewInFlight],
//     and the server waits for the real view. If the server rejects such a request, the client resends it
//     with the view attached.

// viewInFlight is a placeholder that a request carries instead of the sender's ring layouts, while another
// request is already carrying them to the same node.
const viewInFlight = "\x00"

// sentViewTTL is how long after sending its ring layouts the client assumes that the peer has them or is
// about to receive them.
const sentViewTTL = time.Second

// staleDigestError means that a replica rejected a request because it knows different ring layouts. Unlike
// [message.StaleViewError], it holds only their digest. The layouts themselves arrive in another reply.
type staleDigestError struct{ digest uint64 }

func (e *staleDigestError) Error() string {
	return fmt.Sprintf("the replica has a different view of the cluster, with digest %x", e.digest)
}

func decodeStaleDigest(b []byte) error {
	rd := wire.NewReader(b)
	named := &staleDigestError{rd.Uint64()}
	return cmp.Or(rd.Finish("stale view reply"), error(named))
}

// viewExchange records the views (sets of ring layouts) that a client has received from its peers and sent to
// them. It is safe for concurrent use.
type viewExchange struct {
	received viewWaiters[ring.View]

	mu   sync.Mutex
	sent map[kv.NodeID]sentView
}

// sentView records which ring layouts the client last sent to a node.
type sentView struct {
	digest uint64
	at     time.Time
}

// resolveError passes a request's error to done. If the peer rejected the request because it knows different
// ring layouts, done gets those layouts in a [message.StaleViewError].
//
// To save bandwidth, a peer sends its layouts only with the first such rejection, and just their digest with
// later ones. resolveError may therefore have to wait for the first rejection to arrive.
func (x *viewExchange) resolveError(err error, done func(error)) {
	if stale, ok := errors.AsType[*message.StaleViewError](err); ok {
		x.received.put(stale.View.Digest(), stale.View)
	}
	named, ok := errors.AsType[*staleDigestError](err)
	if !ok {
		done(err)
		return
	}
	// If the peer's ring layouts do not arrive in time, v is empty. The caller then retries the request with
	// this node's layouts attached, which prompts the peer to send its own again.
	x.received.await(named.digest, func(v ring.View, _ bool) {
		done(message.MarkNotRun(&message.StaleViewError{View: v}))
	})
}

// resolveErrorSync is the blocking form of resolveError.
func (x *viewExchange) resolveErrorSync(err error) error {
	result := make(chan error, 1)
	x.resolveError(err, func(err error) { result <- err })
	return <-result
}

func (x *viewExchange) updateSent(to kv.NodeID, change func(*sentView)) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.sent == nil {
		x.sent = make(map[kv.NodeID]sentView)
	}
	b := x.sent[to]
	change(&b)
	x.sent[to] = b
}

// checkInFlight reports whether another request is carrying the ring layouts with this digest to a node, or
// did so recently. If not, it records that the caller's request will carry them.
func (x *viewExchange) checkInFlight(to kv.NodeID, digest uint64) (inFlight bool) {
	now := time.Now()
	x.updateSent(to, func(b *sentView) {
		if inFlight = b.digest == digest && now.Sub(b.at) < sentViewTTL; !inFlight {
			b.digest, b.at = digest, now
		}
	})
	return inFlight
}

// sendViewOnce makes a call to a node without sending the same ring layouts twice. If a concurrent call is
// already carrying the layouts in f, this call carries only a placeholder. If the node rejects the
// placeholder, sendViewOnce repeats the call with the full layouts.
func sendViewOnce[R any](
	c *Client, to kv.NodeID, f message.Fence, call func(message.Fence, func(R, error)), done func(R, error),
) {
	if len(f.Full) == 0 {
		call(f, done)
		return
	}
	if !c.exchange.checkInFlight(to, f.Digest) {
		call(f, func(got R, err error) {
			if err != nil { // the ring layouts may not have arrived, so let the next call send them again
				c.exchange.updateSent(to, func(b *sentView) { b.at = time.Time{} })
			}
			done(got, err)
		})
		return
	}
	call(message.Fence{Digest: f.Digest, Full: []byte(viewInFlight)}, func(got R, err error) {
		if _, stale := errors.AsType[*message.StaleViewError](err); stale {
			call(f, done)
			return
		}
		done(got, err)
	})
}

// sendViewOnceSync is the blocking form of [sendViewOnce].
func sendViewOnceSync[R any](c *Client, to kv.NodeID, f message.Fence, call func(message.Fence) (R, error)) (got R, err error) {
	sendViewOnce(c, to, f,
		func(f message.Fence, done func(R, error)) { done(call(f)) },
		func(r R, e error) { got, err = r, e })
	return got, err
}

// fetchWithView sends a read request that carries this node's full ring layouts, not only their digest.
func (c *Client) fetchWithView(
	ctx context.Context, to kv.NodeID, req message.FetchRequest, done func(message.FetchReply, error),
) {
	sendViewOnce(c, to, req.Fence, func(f message.Fence, done func(message.FetchReply, error)) {
		req.Fence = f
		c.fetchRemote(ctx, to, req, done)
	}, done)
}

// storeWithView sends a write request that carries this node's full ring layouts, not only their digest.
func (c *Client) storeWithView(ctx context.Context, to kv.NodeID, req message.StoreRequest, done func(error)) {
	sendViewOnce(c, to, req.Fence, func(f message.Fence, done func(struct{}, error)) {
		req.Fence = f
		c.storeRemote(ctx, to, req, func(err error) { done(struct{}{}, err) })
	}, func(_ struct{}, err error) { done(err) })
}

// repliedViews records which ring layouts the server last sent to each node in a reply. It is safe for
// concurrent use.
type repliedViews struct {
	mu sync.Mutex
	to map[kv.NodeID]repliedView
}

type repliedView struct{ process, digest uint64 }

// markSent records that the ring layouts with this digest are being sent to a peer. It returns false if the
// peer's current process has already been sent them.
func (s *repliedViews) markSent(to transport.Peer, digest uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := repliedView{to.Process, digest}
	if s.to[to.ID] == now {
		return false
	}
	if s.to == nil {
		s.to = make(map[kv.NodeID]repliedView)
	}
	s.to[to.ID] = now
	return true
}

// forget makes the server treat a node as if it had never been sent this node's ring layouts. The next reply
// that reports a layout mismatch to that node includes the full layouts.
func (s *repliedViews) forget(id kv.NodeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.to, id)
}

// replyError replies to req with err.
func (s *Server) replyError(req *transport.Request, err error) {
	buf := getBuffer()
	*buf = append(s.appendWait(*buf, req), s.encodeError(req.From, err)...)
	req.Reply(*buf)
	putBuffer(buf)
}

// encodeError returns the reply for an error. An error about a ring layout mismatch normally includes this node's
// layouts. If the peer has been sent those layouts before, the reply has only their digest.
func (s *Server) encodeError(to transport.Peer, err error) []byte {
	if stale, ok := errors.AsType[*message.StaleViewError](err); ok && !s.replied.markSent(to, stale.View.Digest()) {
		return binary.BigEndian.AppendUint64([]byte{replyStale}, stale.View.Digest())
	}
	return message.AppendError([]byte{replyError}, err)
}

// learnView merges the ring layouts that a peer attached to its request after the two nodes disagreed on
// them. If f has only the placeholder viewInFlight, learnView waits for the request that carries the layouts.
func (s *Server) learnView(from kv.NodeID, f message.Fence) error {
	if string(f.Full) == viewInFlight {
		learned := make(chan error, 1)
		s.learned.await(f.Digest, func(err error, _ bool) { learned <- err })
		return <-learned
	}
	s.replied.forget(from) // the peer may have missed the reply with this node's ring layouts, so send them again
	v, err := ring.DecodeView(f.Full)
	if err != nil {
		err = fmt.Errorf("decode the peer's view: %w", err)
	} else {
		err = s.Learn(v)
	}
	s.learned.put(f.Digest, err)
	return err
}

const (
	// viewWaitTimeout limits how long a request waits for ring layouts that another message is carrying.
	viewWaitTimeout = 100 * time.Millisecond
	// maxArrivals is the number of recently received views (sets of ring layouts) that a viewWaiters
	// remembers.
	maxArrivals = 8
	// waiterStagger is the delay between the callbacks of two waiters. If all waiters resumed at the same
	// instant, their order would be random and a simulation could not be replayed.
	waiterStagger = time.Microsecond
)

// viewWaiters lets requests that know only the digest of a view (a set of ring layouts) wait until another
// message delivers that view. T is the result that the waiters receive. The zero value is ready to use, and
// is safe for concurrent use.
type viewWaiters[T any] struct {
	mu       sync.Mutex
	recent   []arrival[T] // the views that arrived recently, each with the result for its waiters; newest last
	waiters  []waiter[T]  // blocked requests, oldest first
	timerSet bool         // a timer for expireWaiters is pending
}

type arrival[T any] struct {
	digest uint64
	result T
}

// waiter is a request that waits for ring layouts to arrive in another message. Its callback runs once, with
// no lock held, and gets ok = false if they did not arrive in time.
type waiter[T any] struct {
	digest uint64
	since  time.Time
	call   func(what T, ok bool)
}

// put records the result of receiving the ring layouts with this digest, and notifies the requests that wait
// for them.
func (a *viewWaiters[T]) put(digest uint64, result T) {
	a.mu.Lock()
	a.recent = slices.DeleteFunc(a.recent, func(c arrival[T]) bool { return c.digest == digest })
	if len(a.recent) == maxArrivals {
		a.recent = slices.Delete(a.recent, 0, 1)
	}
	a.recent = append(a.recent, arrival[T]{digest, result})
	ready := a.removeWaiters(func(w waiter[T]) bool { return w.digest == digest })
	a.mu.Unlock()
	notifyWaiters(ready, result, true)
}

// notifyWaiters runs the waiters' callbacks asynchronously. It starts them waiterStagger apart, so that their
// order is deterministic in a simulation.
func notifyWaiters[T any](waiters []waiter[T], result T, ok bool) {
	for i, w := range waiters {
		time.AfterFunc(time.Duration(i+1)*waiterStagger, func() { w.call(result, ok) })
	}
}

// removeWaiters removes and returns the waiters that match. The caller must hold a.mu.
func (a *viewWaiters[T]) removeWaiters(match func(waiter[T]) bool) (removed []waiter[T]) {
	var left []waiter[T]
	for _, w := range a.waiters {
		if match(w) {
			removed = append(removed, w)
		} else {
			left = append(left, w)
		}
	}
	a.waiters = left
	return removed
}

// await runs the callback once the ring layouts with this digest have arrived, or the wait has timed out. The
// callback runs either before await returns, or later on another goroutine.
func (a *viewWaiters[T]) await(digest uint64, call func(result T, ok bool)) {
	a.mu.Lock()
	if i := slices.IndexFunc(a.recent, func(c arrival[T]) bool { return c.digest == digest }); i >= 0 {
		result := a.recent[i].result
		a.mu.Unlock()
		call(result, true)
		return
	}
	a.waiters = append(a.waiters, waiter[T]{digest, time.Now(), call})
	if !a.timerSet {
		a.timerSet = true
		time.AfterFunc(viewWaitTimeout, a.expireWaiters)
	}
	a.mu.Unlock()
}

// expireWaiters fails the waiters whose timeout has passed, and sets a timer for the remaining ones.
func (a *viewWaiters[T]) expireWaiters() {
	a.mu.Lock()
	end := time.Now().Add(-viewWaitTimeout)
	late := a.removeWaiters(func(w waiter[T]) bool { return !w.since.After(end) })
	if a.timerSet = len(a.waiters) > 0; a.timerSet {
		time.AfterFunc(a.waiters[0].since.Sub(end), a.expireWaiters)
	}
	a.mu.Unlock()
	var none T
	notifyWaiters(late, none, false)
}
