// Package transport carries remote calls between nodes. Request and reply bodies are opaque bytes, every call
// has a deadline, and many calls can be in flight concurrently.
//
// Its main guarantee is that an error says whether the peer may have run the call: if [NotRun] reports true,
// the handler has not seen the request and never will. All queues are bounded, and a call that exceeds a
// bound fails immediately instead of blocking.
//
// Real nodes use [TCP], which DESIGN.md describes. Package transporttest provides an in-process network for
// tests, and the conformance suite for every [Transport].
package transport

import (
	"context"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Method identifies the kind of a request. The transport delivers it without interpreting it.
type Method uint8

// Transport calls other nodes. It is safe for concurrent use.
type Transport interface {
	// Call sends body to a node and returns its reply. ctx must have a deadline. The remaining time is sent
	// as a duration, because the clocks of nodes differ, and cancellation is propagated to the handler. body
	// is copied before Call returns. The reply belongs to the caller, and is nil if it is empty.
	//
	// Every error is a [*CallError]. If [NotRun] reports true for it, the call can safely be retried on
	// another node.
	Call(ctx context.Context, to kv.NodeID, m Method, body []byte) ([]byte, error)
	// Go is the asynchronous form of Call. It returns immediately, and calls done exactly once with the
	// result, at most 50 ms after ctx is done. Like a [Handler], done must not block: it may run on a
	// connection's read loop or on any other goroutine, even before Go returns. On an established connection,
	// Go needs no goroutine and no timer.
	Go(ctx context.Context, to kv.NodeID, m Method, body []byte, done func(reply []byte, err error))
	// Reachable returns nil if there is an authenticated connection to the node, and tries to establish one
	// if necessary. If the node refused a connection within the last 100 ms, it returns that error without
	// dialing. ctx must have a deadline.
	Reachable(ctx context.Context, to kv.NodeID) error
	// Connected reports whether there is an authenticated connection to the node. It does not block.
	Connected(to kv.NodeID) bool
	// RoundTrip returns the latest estimate of the network's round-trip time to the node, even if the node has
	// since gone down. It returns 0 if there is no estimate, and does not block.
	RoundTrip(to kv.NodeID) time.Duration
	// Close fails the calls in flight and waits for the transport's goroutines. It is idempotent and takes at
	// most a few seconds.
	Close() error
}

// Peer identifies the sender of a request, as authenticated by the handshake.
type Peer struct {
	ID         kv.NodeID
	Name       string // node name chosen by the operator
	Start      uint64 // how many times the node has started, by its own count
	Process    uint64 // distinguishes the processes of one node; see [Hello]
	Generation uint64 // sequence number of the node's data directory, if it has had several; see [Hello]
}

// Handler serves incoming requests.
//
// Handle runs on the read loop of the request's connection, so it must not block. Slow work belongs on
// another goroutine, which calls [Request.Reply] when it is done. Requests from different connections are
// handled concurrently. Every request must eventually be answered, even if its caller has given up, because
// until then it counts toward the limit on requests being served.
//
// ctx ends when the caller cancels, the deadline passes, the connection is lost, the transport closes, or the
// request is answered.
//
// A panic in Handle is not recovered. It ends the process, because a node in an unknown state must not keep
// serving requests.
type Handler interface {
	Handle(ctx context.Context, req *Request)
}

// HandlerFunc adapts a function to the [Handler] interface.
type HandlerFunc func(ctx context.Context, req *Request)

// Handle calls f.
func (f HandlerFunc) Handle(ctx context.Context, req *Request) { f(ctx, req) }
