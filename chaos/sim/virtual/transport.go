package virtual

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/transport"
)

// Endpoint implements [transport.Transport] for one simulated process of a node. The simulation's scheduler
// delivers its requests and their replies.
type Endpoint struct {
	net     *Network
	id      kv.NodeID
	self    transport.Peer
	handler transport.Handler
	dead    atomic.Bool
	served  sync.WaitGroup
	// Core is the node that uses this endpoint, and decides in handshakes which peers to admit. It is nil in
	// tests of the transport.
	Core  atomic.Pointer[core.Core]
	peers map[kv.NodeID]admittedPeer // peers that passed the handshake; used only on the scheduler's goroutine
	// Release, if not zero, replaces the release in the node's handshakes.
	Release release.Number
	// displacedAt holds the IDs of the nodes that have disconnected this process, because its data directory was replaced.
	displacedAt sync.Map

	Lifetime context.Context //nolint:containedctx // ends with the process
	cancel   context.CancelFunc
}

var _ transport.Transport = (*Endpoint)(nil)

// Join returns the endpoint for a process of a node that is starting. h handles its incoming requests.
func (n *Network) Join(id kv.NodeID, name string, start uint64, h transport.Handler) *Endpoint {
	e := &Endpoint{net: n, id: id, handler: h, self: transport.Peer{ID: id, Name: name, Start: start, Process: start}}
	e.Lifetime, e.cancel = context.WithCancel(context.Background())
	if n.IsUp(id) { // a second process cannot take the address of a running one
		n.secondary.Store(id, e)
		return e
	}
	n.endpoints.Store(id, e)
	return e
}

// Kill closes the endpoint as a crash of its process would. If reset is true, peers see their connections
// reset.
func (e *Endpoint) Kill(reset bool) {
	e.dead.Store(true)
	e.cancel()
	e.net.dropCalls(e, reset)
}

// IsDead reports whether the endpoint's process has ended. It is safe for concurrent use.
func (e *Endpoint) IsDead() bool { return e.dead.Load() }

// call is one request and its reply on their way through the network.
type call struct {
	net         *Network
	name        string
	from        *Endpoint
	to          kv.NodeID
	method      transport.Method
	body        []byte
	ctx         context.Context //nolint:containedctx // of the caller
	budget      time.Duration
	connectOnly bool // the call only tests whether a connection can be made

	done func(reply) // receives the result; called once, on the scheduler's goroutine

	// Only the scheduler's goroutine uses the following fields.
	id       uint64
	finished bool
	serving  *Endpoint // the endpoint that received the request
	cancel   context.CancelFunc
}

type reply struct {
	body []byte
	err  error
}

// Call implements [transport.Transport].
func (e *Endpoint) Call(ctx context.Context, to kv.NodeID, m transport.Method, body []byte) ([]byte, error) {
	x := &call{to: to, method: m, body: bytes.Clone(body)}
	return x.sendAndWait(ctx, e)
}

// Go implements [transport.Transport].
func (e *Endpoint) Go(ctx context.Context, to kv.NodeID, m transport.Method, body []byte, done func(reply []byte, err error)) {
	x := &call{to: to, method: m, body: bytes.Clone(body)}
	var expire func() bool
	x.done = func(r reply) {
		expire()
		done(r.body, r.err)
	}
	if err := x.init(ctx, e); err != nil {
		done(nil, err)
		return
	}
	expire = context.AfterFunc(ctx, x.postGiveUp)
	x.postRequest()
}

// Reachable implements [transport.Transport].
func (e *Endpoint) Reachable(ctx context.Context, to kv.NodeID) error {
	x := &call{to: to, connectOnly: true}
	_, err := x.sendAndWait(ctx, e)
	if callErr, ok := errors.AsType[*transport.CallError](err); ok {
		callErr.MayHaveRun = false
	}
	return err
}

// sendAndWait sends the request and blocks until the call has finished.
func (x *call) sendAndWait(ctx context.Context, from *Endpoint) ([]byte, error) {
	result := make(chan reply, 1)
	x.done = func(r reply) { result <- r }
	if err := x.init(ctx, from); err != nil {
		return nil, err
	}
	x.postRequest()
	select {
	case r := <-result:
		return r.body, r.err
	case <-ctx.Done():
	}
	x.postGiveUp()
	r := <-result
	return r.body, r.err
}

// init fills in the remaining fields of a call that the given endpoint is about to send. It returns an error
// if the call cannot be made.
func (x *call) init(ctx context.Context, from *Endpoint) error {
	deadline, err := transport.CheckCall(ctx, x.to, x.body, transport.DefaultMaxBody)
	if err != nil {
		return err
	}
	if from.dead.Load() {
		return &transport.CallError{Peer: x.to, Err: transport.ErrClosed}
	}
	x.net, x.from, x.ctx = from.net, from, ctx
	x.budget = time.Until(deadline)
	x.name = x.traceName(deadline.Sub(from.net.sched.Start))
	return nil
}

func (x *call) postRequest() { x.net.sched.Post(x.name, x.sendRequest) }

// postGiveUp notifies the scheduler that the caller's context has ended.
func (x *call) postGiveUp() { x.net.sched.Post("give up "+x.name, x.giveUp) }

// traceName returns a unique name for the call in the simulation's trace. The name includes the deadline,
// which differs between client operations because no two of them start at the same time.
func (x *call) traceName(deadline time.Duration) string {
	what := "reach"
	if !x.connectOnly {
		what = "call " + strconv.Itoa(int(x.method)) + " " + strconv.FormatUint(random.HashString(string(x.body)), 36)
	}
	return x.net.Name + x.from.self.Name + ">" + x.to.String() + " " + what + " by " + strconv.FormatInt(int64(deadline), 10)
}

// Connected implements [transport.Transport].
func (e *Endpoint) Connected(to kv.NodeID) bool {
	_, displaced := e.displacedAt.Load(to)
	return !displaced && !e.dead.Load() && e.net.IsUp(to) && !e.net.IsKnownCut(e.id, to) && !e.net.isDisconnected(e.id, to)
}

// RoundTrip implements [transport.Transport].
func (e *Endpoint) RoundTrip(to kv.NodeID) time.Duration { return e.net.Distance(e.id, to) }

// Close implements [transport.Transport]. It also works after the scheduler has stopped running.
func (e *Endpoint) Close() error {
	if !e.dead.Swap(true) {
		e.net.sched.Post("close "+e.self.Name, func(uint64) { e.Kill(true) })
	}
	e.cancel()
	e.served.Wait()
	return nil
}

// sendRequest schedules the request's arrival at its target, unless the network loses it.
func (x *call) sendRequest(id uint64) {
	x.id = id
	if x.from.dead.Load() {
		x.finish(x.errorReply(false, transport.ErrClosed))
		return
	}
	x.net.open = append(x.net.open, x)
	if x.net.OnSend != nil && !x.connectOnly {
		defer x.net.OnSend(x.from.id)
	}
	if x.net.OnRequest != nil {
		x.net.OnRequest(x.method, x.body)
	}
	if x.net.isLost(id) || x.net.Drops != nil && x.net.Drops(Link{From: x.from.id, To: x.to}, x.method) {
		return
	}
	x.net.sched.Schedule(x.net.DepartureTime(x.from.id, id)+x.net.drawDelay(x.from.id, x.to, id), x.name, func() { x.deliverRequest(true) })
}

// deliverRequest handles the arrival of the request at its target. The argument first is false if this is a
// duplicate of the request.
func (x *call) deliverRequest(first bool) {
	n := x.net
	if n.isCut(x.from.id, x.to) {
		return
	}
	if until, ok := n.heldUntil(Link{From: x.from.id, To: x.to}); ok {
		n.sched.Schedule(until+n.drawJitter(x.id), x.name, func() { x.deliverRequest(first) })
		return
	}
	target := n.endpointOf(x.to)
	if !first {
		// The network has duplicated this request. Drop the copy unless the process that received the
		// original is still running.
		if target != nil && !target.dead.Load() && target == x.serving {
			x.serve(target, false)
		}
		return
	}
	switch why, err := x.checkAccepted(target); {
	case err != nil:
		x.sendReply(why, random.Mix(x.id, 1), x.errorReply(false, err))
	case x.connectOnly:
		x.sendReply("reached", random.Mix(x.id, 1), reply{})
	default:
		x.serve(target, true)
	}
}

// checkAccepted returns an error if the target node refuses the request. The result why is a short reason for
// the simulation's trace.
func (x *call) checkAccepted(target *Endpoint) (why string, err error) {
	switch {
	case target == nil:
		return "unknown", transport.ErrUnknownPeer
	case target.dead.Load():
		return "refused", transport.ErrRefused
	}
	return "turned away", performHandshake(x.from, target)
}

// serve passes the request to the target's handler on a new goroutine. The reply to a duplicate is discarded.
func (x *call) serve(target *Endpoint, first bool) {
	ctx, cancel := context.WithCancel(target.Lifetime)
	answer := func([]byte, error) { cancel() }
	if first {
		x.serving, x.cancel = target, cancel
		answer = func(body []byte, err error) { x.postReply(target, body, err) }
		if x.net.isDuplicated(x.id) {
			delay := x.net.drawDelay(x.from.id, x.to, random.Mix(x.id, 3))
			x.net.sched.Schedule(x.net.sched.Now()+delay, "again "+x.name, func() { x.deliverRequest(false) })
		}
	}
	req := transport.NewRequest(ctx, time.Now().Add(x.budget), target.peerInfo(x.from), x.method, bytes.Clone(x.body), answer)
	target.served.Go(func() { req.Serve(target.handler) })
}

// postReply passes the handler's reply from the node's goroutine to the scheduler.
func (x *call) postReply(target *Endpoint, body []byte, err error) {
	r := reply{body: body}
	if len(body) == 0 {
		r.body = nil
	}
	if err != nil {
		r = x.errorReply(!errors.Is(err, transport.ErrBusy), err)
	}
	name := "answer " + x.name
	x.net.sched.Post(name, func(id uint64) {
		x.cancel()
		if !target.dead.Load() && !x.net.isLost(id) {
			x.sendReply("answer", id, r)
		}
	})
}

// sendReply schedules the delivery of r to the caller.
func (x *call) sendReply(what string, id uint64, r reply) {
	n := x.net
	at := n.DepartureTime(x.to, id) + n.drawDelay(x.to, x.from.id, id)
	x.deliverReply(at, what+" "+x.name, r)
}

// deliverReply schedules the reply r to reach the caller at the given time or, if the caller is paused, when
// it resumes. It drops the reply if the link is cut.
func (x *call) deliverReply(at time.Duration, name string, r reply) {
	n := x.net
	n.sched.Schedule(at, name, func() {
		if until, ok := n.heldUntil(Link{From: x.to, To: x.from.id}); ok {
			x.deliverReply(until+n.drawJitter(x.id), name, r)
			return
		}
		if !n.isCut(x.to, x.from.id) {
			x.finish(r)
		}
	})
}

// giveUp fails a call whose caller has stopped waiting. If the caller canceled it, the cancellation is also
// sent to the target.
func (x *call) giveUp(uint64) {
	// The call may already have failed, because the caller's process was killed.
	if x.finished {
		return
	}
	n := x.net
	n.sched.Schedule(n.sched.Now(), "give up "+x.name, func() {
		if x.finished {
			return
		}
		x.finish(x.errorReply(true, x.ctx.Err()))
		if x.cancel != nil && errors.Is(x.ctx.Err(), context.Canceled) && !n.isCut(x.from.id, x.to) {
			n.sched.Schedule(n.sched.Now()+n.drawDelay(x.from.id, x.to, random.Mix(x.id, 2)), "cancel "+x.name, x.cancel)
		}
	})
}

func (x *call) errorReply(mayHaveRun bool, err error) reply {
	return reply{err: &transport.CallError{Peer: x.to, MayHaveRun: mayHaveRun, Err: err}}
}

// finish completes the call with the result r, unless it has already finished.
func (x *call) finish(r reply) {
	if x.finished {
		return
	}
	x.finished = true
	x.net.open = slices.DeleteFunc(x.net.open, func(y *call) bool { return y == x })
	x.done(r)
}

// admittedPeer is a remote process that has passed the handshake with an endpoint.
type admittedPeer struct {
	endpoint *Endpoint
	peer     transport.Peer // identity that the process sent in the handshake
}

// performHandshake runs the handshake that precedes a request, as the real transport does. Each of the two
// processes decides whether to admit the other.
func performHandshake(from, target *Endpoint) error {
	if from.Core.Load() == nil || target.Core.Load() == nil {
		return nil // the transport's own tests use endpoints without a node, so skip the handshake
	}
	if err := target.admitPeer(from, true); err != nil {
		return err
	}
	return from.admitPeer(target, false)
}

// admitPeer checks whether this endpoint accepts a connection with the remote process o, and returns an error
// if not. byOther is true if o opened the connection. The process is refused in these cases:
//
//   - The local node rejects its handshake.
//   - Another process with the same node ID is still connected, and its data directory is not known to be replaced.
//   - It was accepted earlier, but has since been removed from the cluster, as in
//     [transport.TCP.RecheckPeers].
func (e *Endpoint) admitPeer(o *Endpoint, byOther bool) error {
	known := e.peers[o.id]
	if known.endpoint == o && !e.HasRemoved(o) {
		return nil
	}
	hello := o.Core.Load().Hello()
	if err := e.Core.Load().Admit(hello); err != nil {
		refused := transport.Refusal(err)
		refused.Remote, refused.Proven = byOther, true
		return refused
	}
	isConnected := known.endpoint != nil && !known.endpoint.dead.Load() && !e.net.IsKnownCut(e.id, o.id)
	if isConnected && e.Core.Load().Admit(transport.Hello{Node: o.id, Generation: known.peer.Generation}) == nil {
		return &transport.HandshakeError{Reason: transport.ReasonOtherProcess, Text: "another process is connected", Remote: byOther}
	}
	if isConnected {
		known.endpoint.displacedAt.Store(e.id, true)
	}
	if e.peers == nil {
		e.peers = make(map[kv.NodeID]admittedPeer)
	}
	hello.Name, hello.Release = o.self.Name, cmp.Or(o.Release, hello.Release)
	e.Core.Load().NoteRelease(hello)
	e.peers[o.id] = admittedPeer{o, hello.Peer()}
	return nil
}

// HasRemoved reports whether e's node knows that o's node has been permanently removed from the cluster.
func (e *Endpoint) HasRemoved(o *Endpoint) bool {
	return e.Core.Load() != nil && o.Core.Load() != nil && errors.Is(e.Core.Load().Admit(transport.Hello{Node: o.id}), transport.ErrGone)
}

// peerInfo returns the identity that o sent in its handshake with e.
func (e *Endpoint) peerInfo(o *Endpoint) transport.Peer {
	if known, ok := e.peers[o.id]; ok {
		return known.peer
	}
	return o.self
}
