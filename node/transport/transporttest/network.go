package transporttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// inboxSize limits the requests from one sender that wait for a node's handler.
const inboxSize = 8192

// Network connects nodes inside one process. Delivery takes no time. Bodies are copied, so the nodes share no
// memory. It uses no sockets and blocks only on channels, so it works inside a testing/synctest bubble.
type Network struct {
	mu    sync.Mutex // never held while blocking
	nodes map[kv.NodeID]*endpoint
	cut   map[direction]bool
}

var errDown = errors.New("node is down")

type direction struct{ from, to kv.NodeID }

// NewNetwork returns an empty network without faults.
func NewNetwork() *Network {
	return &Network{nodes: make(map[kv.NodeID]*endpoint), cut: make(map[direction]bool)}
}

// Join adds a node to the network. If a node with this id has joined before, it must be closed, and the new
// one counts as its restart.
func (n *Network) Join(id kv.NodeID, h transport.Handler) transport.Transport {
	n.mu.Lock()
	defer n.mu.Unlock()
	e := &endpoint{net: n, handler: h, self: transport.Peer{ID: id, Name: id.String(), Start: 1, Process: 1}, uptime: newUptime()}
	if before := n.nodes[id]; before != nil {
		e.self.Start, e.self.Process = before.self.Start+1, before.self.Process+1
	}
	n.nodes[id] = e
	return e
}

// Cut starts or ends a one-way network partition, which silently drops everything sent from one node to the
// other.
func (n *Network) Cut(from, to kv.NodeID, cut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut[direction{from, to}] = cut
}

// SetDown takes a node off the network as if its process had exited, or brings it back. Calls in flight from
// and to the node are lost, and later calls to it are refused.
func (n *Network) SetDown(id kv.NodeID, down bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	e := n.nodes[id]
	switch {
	case e == nil || e.closed:
	case down && e.uptime != nil:
		e.uptime.end(errDown)
		e.uptime = nil
	case !down && e.uptime == nil:
		e.uptime = newUptime()
	}
}

func (n *Network) isCut(from, to kv.NodeID) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.cut[direction{from, to}]
}

// endpoint is one node's transport on a Network.
type endpoint struct {
	net     *Network
	self    transport.Peer
	handler transport.Handler
	running sync.WaitGroup

	// The following fields are guarded by net.mu.
	closed bool
	uptime *uptime // nil while the node is down
}

// uptime is one continuous period during which a node is up.
type uptime struct {
	ctx     context.Context
	end     context.CancelCauseFunc
	inboxes map[kv.NodeID]chan *transport.Request // queued requests by sender; guarded by Network.mu
}

func newUptime() *uptime {
	l := &uptime{inboxes: make(map[kv.NodeID]chan *transport.Request)}
	l.ctx, l.end = context.WithCancelCause(context.Background())
	return l
}

// cause returns the reason why this period ended, that is, why the node went down.
func (l *uptime) cause() error { return context.Cause(l.ctx) }

// exchange holds the state of one call, from request to reply.
type exchange struct {
	net      *Network
	from, to kv.NodeID
	caller   *uptime
	callee   *uptime
	cancel   context.CancelFunc // cancels the handler's context
	response chan response      // buffered, so that replying never blocks
}

type response struct {
	body []byte
	err  error
}

func newCallError(to kv.NodeID, mayHaveRun bool, err error) error {
	return &transport.CallError{Peer: to, MayHaveRun: mayHaveRun, Err: err}
}

// Call implements [transport.Transport].
func (e *endpoint) Call(ctx context.Context, to kv.NodeID, m transport.Method, body []byte) ([]byte, error) {
	deadline, err := transport.CheckCall(ctx, to, body, transport.DefaultMaxBody)
	if err != nil {
		return nil, err
	}
	x := &exchange{net: e.net, from: e.self.ID, to: to, response: make(chan response, 1)}
	err = e.sendRequest(x, func(parent context.Context) *transport.Request { //nolint:contextcheck // it ends with the receiver
		parent, x.cancel = context.WithCancel(parent)
		return transport.NewRequest(parent, deadline, e.self, m, bytes.Clone(body), x.deliverReply)
	})
	if err != nil {
		return nil, newCallError(to, false, err)
	}
	a, err := x.awaitReply(ctx)
	switch {
	case err != nil:
		return nil, newCallError(to, true, err)
	case a.err != nil:
		return nil, newCallError(to, !errors.Is(a.err, transport.ErrBusy), a.err)
	case len(a.body) == 0:
		return nil, nil
	}
	return a.body, nil
}

// Go implements [transport.Transport].
func (e *endpoint) Go(ctx context.Context, to kv.NodeID, m transport.Method, body []byte, done func(reply []byte, err error)) {
	body = bytes.Clone(body)
	if !e.startGoroutine(func() { done(e.Call(ctx, to, m, body)) }) {
		done(nil, newCallError(to, false, transport.ErrClosed))
	}
}

// startGoroutine runs f in a goroutine that Close waits for. If the endpoint is closed, it returns false
// without running f.
func (e *endpoint) startGoroutine(f func()) bool {
	e.net.mu.Lock()
	defer e.net.mu.Unlock()
	if !e.closed {
		e.running.Go(f)
	}
	return !e.closed
}

// sendRequest puts a request into the receiver's inbox, or drops it if the network is partitioned in that
// direction.
func (e *endpoint) sendRequest(x *exchange, request func(context.Context) *transport.Request) error {
	e.net.mu.Lock()
	defer e.net.mu.Unlock()
	receiver, err := e.findRoute(x)
	if err != nil {
		return err
	}
	req := request(x.callee.ctx)
	if e.net.cut[direction{x.from, x.to}] {
		return nil
	}
	inbox, ok := x.callee.inboxes[x.from]
	if !ok {
		inbox = make(chan *transport.Request, inboxSize)
		x.callee.inboxes[x.from] = inbox
		receiver.running.Go(func() { receiver.serveInbox(x.callee, inbox) })
	}
	select {
	case inbox <- req:
		return nil
	default:
		return transport.ErrQueueFull
	}
}

// findRoute returns the node that receives the call x. It ties x to the current [uptime] periods of both
// nodes, so that the call fails if either goes down. The caller must hold net.mu.
func (e *endpoint) findRoute(x *exchange) (*endpoint, error) {
	receiver := e.net.nodes[x.to]
	switch {
	case e.closed:
		return nil, transport.ErrClosed
	case e.uptime == nil:
		return nil, transport.ErrUnreachable
	case receiver == nil:
		return nil, transport.ErrUnknownPeer
	case receiver.uptime == nil:
		return nil, transport.ErrRefused
	}
	x.caller, x.callee = e.uptime, receiver.uptime
	return receiver, nil
}

// serveInbox passes each request from inbox to the handler, like a connection's read loop. Each sending node
// has its own inbox. serveInbox returns when the receiving node goes down, which cancels l.ctx.
func (e *endpoint) serveInbox(l *uptime, inbox <-chan *transport.Request) {
	for {
		select {
		case <-l.ctx.Done():
			return
		case req := <-inbox:
			if l.ctx.Err() == nil { // check again, because select may pick a request although the node is down
				req.Serve(e.handler)
			}
		}
	}
}

// awaitReply waits for the result of a call. If several events are ready at the same time, a reply takes
// precedence over a node going down, and that takes precedence over the end of ctx.
func (x *exchange) awaitReply(ctx context.Context) (response, error) {
	select {
	case a := <-x.response:
		return a, nil
	case <-x.caller.ctx.Done():
	case <-x.callee.ctx.Done():
	case <-ctx.Done():
	}
	select {
	case a := <-x.response:
		return a, nil
	default:
	}
	switch {
	case x.caller.ctx.Err() != nil:
		return response{}, fmt.Errorf("%w: %w", transport.ErrLost, x.caller.cause())
	case x.callee.ctx.Err() != nil:
		return response{}, transport.ErrLost
	}
	if errors.Is(ctx.Err(), context.Canceled) && !x.net.isCut(x.from, x.to) {
		x.cancel()
	}
	return response{}, ctx.Err()
}

// deliverReply passes the reply to the caller, unless the replying node is down or the return path is
// partitioned.
func (x *exchange) deliverReply(body []byte, err error) {
	x.cancel()
	if x.callee.ctx.Err() == nil && !x.net.isCut(x.to, x.from) {
		x.response <- response{body, err}
	}
}

// Reachable implements [transport.Transport].
func (e *endpoint) Reachable(ctx context.Context, to kv.NodeID) error {
	if _, err := transport.CheckCall(ctx, to, nil, 0); err != nil {
		return err
	}
	x, cut, err := e.probeRoute(to)
	switch {
	case err != nil:
		return newCallError(to, false, err)
	case !cut:
		return nil
	}
	select { // across a partition, the connection attempt hangs
	case <-ctx.Done():
		return newCallError(to, false, fmt.Errorf("connecting: %w", ctx.Err()))
	case <-x.caller.ctx.Done():
		return newCallError(to, false, x.caller.cause())
	}
}

// Connected implements [transport.Transport]. It reports a partition immediately, whereas TCP needs a few
// seconds to notice one.
func (e *endpoint) Connected(to kv.NodeID) bool {
	_, cut, err := e.probeRoute(to)
	return err == nil && !cut
}

// RoundTrip implements [transport.Transport]. The nodes of this network have no distance between them.
func (*endpoint) RoundTrip(kv.NodeID) time.Duration { return 0 }

// probeRoute returns the route to a node, and whether it is partitioned in either direction.
func (e *endpoint) probeRoute(to kv.NodeID) (x *exchange, cut bool, err error) {
	e.net.mu.Lock()
	defer e.net.mu.Unlock()
	x = &exchange{net: e.net, from: e.self.ID, to: to}
	_, err = e.findRoute(x)
	return x, e.net.cut[direction{x.from, to}] || e.net.cut[direction{to, x.from}], err
}

// Close implements [transport.Transport].
func (e *endpoint) Close() error {
	e.net.mu.Lock()
	e.closed = true
	if e.uptime != nil {
		e.uptime.end(transport.ErrClosed)
		e.uptime = nil
	}
	e.net.mu.Unlock()
	e.running.Wait()
	return nil
}
