// Package peer is the protocol between nodes: the calls that a coordinator
// makes of replicas, and those by which nodes repair one another, carried over a
// transport, and their answers.
//
// Data move in one way only: a node pulls whole records from another and merges
// them itself, at its own pace. Who notices that a node is behind nudges it.
//
// Every request and reply is one of the messages of the package that makes the
// call, or of this one. A reply begins with a byte that says whether it is an
// answer or a refusal.
package peer

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Methods name requests on the wire. Number 21 stays unused: the previous release asks for several keys by it, and
// asks for each key when that is refused.
const (
	methodFetch   transport.Method = 1
	methodStore   transport.Method = 2
	methodValue   transport.Method = 3
	methodForward transport.Method = 4

	methodPull     transport.Method = 5
	methodNudge    transport.Method = 6
	methodAnnounce transport.Method = 7
	methodCompare  transport.Method = 8
	methodChildren transport.Method = 9
	methodKeys     transport.Method = 10
	methodConfirm  transport.Method = 11
	methodApply    transport.Method = 12
	methodNumbers  transport.Method = 13
	methodLayouts  transport.Method = 14
	methodLate     transport.Method = 15
	methodBuckets  transport.Method = 16
	methodItems    transport.Method = 17
	methodSlices   transport.Method = 18
	methodNames    transport.Method = 19
	methodAccess   transport.Method = 20
	methodKept     transport.Method = 22
	methodUnless   transport.Method = 23
	methodClocks   transport.Method = 24
	methodFetchFor transport.Method = 25 // a home
	methodStoreFor transport.Method = 26
	methodHomes    transport.Method = 27
	methodHome     transport.Method = 28
	methodFetchAll transport.Method = 29
	methodExact    transport.Method = 35
	methodLease    transport.Method = 30
	methodRun      transport.Method = 31
	methodScript   transport.Method = 32
	methodPublish  transport.Method = 33
	methodAudience transport.Method = 34
	methodLists    transport.Method = 36

	methodCallClient transport.Method = 37
	methodVisit      transport.Method = 38
	methodNews       transport.Method = 39
	methodScan       transport.Method = 40
	methodTimes      transport.Method = 41
	methodProgress   transport.Method = 50

	methodPublishBatches transport.Method = 60
	methodLarge          transport.Method = 47
)

// maxPooled is the largest request buffer that is kept for the next request.
const maxPooled = 64 << 10

// The first byte of a reply.
const (
	replyAnswer  = 0
	replyRefusal = 1
	replyStale   = 2 // a refusal for another view, whose digest follows
)

var errEmptyReply = errors.New("a peer answered with an empty reply")

// Replica is what a node does of its own records.
type Replica interface {
	Fetch(req message.FetchRequest) (message.FetchReply, error)
	// FetchNow is Fetch, unless it returns waits: then Fetch would wait, or read
	// much, and FetchNow has done nothing.
	FetchNow(req message.FetchRequest) (reply message.FetchReply, waits bool, err error)
	Value(req message.ValueRequest) ([]byte, error)
	Store(req message.StoreRequest, done func(error))
	Names(req message.ListRequest) (message.ListReply, error)
	Lease(req message.LeaseRequest) error
}

// Client reaches the replicas of a cluster for a coordinator: others over the
// transport, this node's own directly. It is safe for concurrent use.
type Client struct {
	self      kv.NodeID
	local     Replica
	merger    Merger
	views     Views
	transport transport.Transport
	buffers   sync.Pool // of *[]byte, for requests
	forwards  atomic.Uint64
	nudges    chan struct{} // those under way that make this node pull
	nudged    atomic.Int64  // when the last of several keys ended, in nanoseconds of Unix time
	asked     atomic.Int64  // when a coordinator last asked for something, about, in the same
	pressed   func() bool
	member    func(kv.NodeID) bool
	running   sync.WaitGroup // fetches of this node's own that wait
	exchanged exchangedViews
}

var _ message.Replicas = (*Client)(nil)

// Config says what a [Client] works with. All fields are needed, save Pressed.
type Config struct {
	Self      kv.NodeID
	Local     Replica
	Merger    Merger
	Views     Views
	Transport transport.Transport
	// Member reports whether a node is a member, or is proposed as one.
	Member func(kv.NodeID) bool
	// Pressed reports whether the node is so busy with requests that others
	// should leave it alone for a moment after each nudge. Nil: never.
	Pressed func() bool
}

// NewClient returns the client of a node.
func NewClient(cfg Config) *Client {
	c := &Client{
		self: cfg.Self, local: cfg.Local, merger: cfg.Merger, views: cfg.Views, transport: cfg.Transport,
		nudges: make(chan struct{}, nudgesAtOnce), pressed: cfg.Pressed, member: cfg.Member,
	}
	c.buffers.New = func() any { return new([]byte) }
	return c
}

// Wait returns once nothing goes on that the calls of a coordinator began, which
// must be closed before.
func (c *Client) Wait() { c.running.Wait() }

// LastAsked returns when the coordinator of this node last had something to do for
// clients, give or take [askedEvery]. It is zero Unix time if that was not since the start.
func (c *Client) LastAsked() time.Time { return time.Unix(0, c.asked.Load()) }

// askedEvery keeps requests from writing to the same memory all the time.
const askedEvery = 100 * time.Millisecond

func (c *Client) noteAsked() {
	if now := time.Now().UnixNano(); now-c.asked.Load() > int64(askedEvery) {
		c.asked.Store(now)
	}
}

// Fetch implements [message.Replicas].
func (c *Client) Fetch(
	ctx context.Context, to kv.NodeID, req message.FetchRequest, done func(message.FetchReply, error),
) {
	c.noteAsked()
	if to == c.self {
		c.fetchHere(req, done)
		return
	}
	if len(req.Fence.Full) > 0 {
		c.fetchBringing(ctx, to, req, done)
		return
	}
	c.fetchThere(ctx, to, req, done)
}

func (c *Client) fetchThere(
	ctx context.Context, to kv.NodeID, req message.FetchRequest, done func(message.FetchReply, error),
) {
	receive := decoding(c, message.DecodeFetchReply, done)
	if req.Home != 0 {
		send(ctx, c, to, methodFetchFor, message.FetchByHome{FetchRequest: req}, receive)
		return
	}
	if req.Known == 0 {
		send(ctx, c, to, methodFetch, req, receive)
		return
	}
	send(ctx, c, to, methodUnless, message.FetchUnless{FetchRequest: req}, receive)
}

// fetchHere reads this node's own record at once, unless that waits.
func (c *Client) fetchHere(req message.FetchRequest, done func(message.FetchReply, error)) {
	got, waits, err := c.local.FetchNow(req)
	if !waits {
		done(got, err)
		return
	}
	c.running.Go(func() { done(c.local.Fetch(req)) })
}

// Store implements [message.Replicas].
func (c *Client) Store(ctx context.Context, to kv.NodeID, req message.StoreRequest, done func(error)) {
	c.noteAsked()
	if to == c.self {
		c.local.Store(req, done)
		return
	}
	if len(req.Fence.Full) > 0 {
		c.storeBringing(ctx, to, req, done)
		return
	}
	c.storeThere(ctx, to, req, done)
}

func (c *Client) storeThere(ctx context.Context, to kv.NodeID, req message.StoreRequest, done func(error)) {
	receive := func(b []byte, err error) {
		if _, err = opened(b, err); err != nil {
			c.exchanged.refused(err, done)
			return
		}
		done(nil)
	}
	if req.Home != 0 {
		send(ctx, c, to, methodStoreFor, message.StoreByHome{StoreRequest: req}, receive)
		return
	}
	send(ctx, c, to, methodStore, req, receive)
}

// Value implements [message.Replicas].
func (c *Client) Value(ctx context.Context, to kv.NodeID, req message.ValueRequest) ([]byte, error) {
	if to == c.self {
		return c.local.Value(req)
	}
	return bringingNow(c, to, req.Fence, func(f message.Fence) ([]byte, error) {
		req.Fence = f
		return c.call(ctx, to, methodValue, req)
	})
}

// Names implements [message.Replicas].
func (c *Client) Names(ctx context.Context, to kv.NodeID, req message.ListRequest) (message.ListReply, error) {
	c.noteAsked()
	if to == c.self {
		return c.local.Names(req)
	}
	return bringingNow(c, to, req.Fence, func(f message.Fence) (message.ListReply, error) {
		req.Fence = f
		return ask(ctx, c, to, methodNames, req, message.DecodeListReply)
	})
}

// Reachable implements [message.Replicas].
func (c *Client) Reachable(ctx context.Context, to kv.NodeID) error {
	if to == c.self {
		return nil
	}
	return c.transport.Reachable(ctx, to)
}

// Connected implements [message.Replicas].
func (c *Client) Connected(id kv.NodeID) bool { return id == c.self || c.transport.Connected(id) }

// encodable is a request or a reply.
type encodable interface {
	Append(dst []byte) []byte
}

// ask sends one message of a repair and decodes the answer. That the transport
// declines it is told as that the node is busy, which it is.
func ask[Reply any](
	ctx context.Context, c *Client, to kv.NodeID, m transport.Method, msg encodable, decode func([]byte) (Reply, error),
) (reply Reply, err error) {
	b, err := c.call(ctx, to, m, msg)
	switch {
	case errors.Is(err, transport.ErrBusy) || errors.Is(err, transport.ErrQueueFull):
		return reply, message.MarkNotRun(errBusy(err.Error()))
	case err != nil:
		return reply, err
	}
	return decode(b)
}

// call sends one message and returns the answer without its first byte.
func (c *Client) call(ctx context.Context, to kv.NodeID, m transport.Method, msg encodable) ([]byte, error) {
	buf := c.buffer()
	*buf = msg.Append(*buf)
	b, err := c.transport.Call(ctx, to, m, *buf)
	c.recycle(buf)
	if b, err = opened(b, err); err != nil {
		return nil, c.exchanged.refusedNow(err)
	}
	return b, nil
}

// send sends one message and does not wait for the answer.
func send[M encodable](
	ctx context.Context, c *Client, to kv.NodeID, m transport.Method, msg M, done func(reply []byte, err error),
) {
	buf := c.buffer()
	*buf = msg.Append(*buf)
	c.transport.Go(ctx, to, m, *buf, done)
	c.recycle(buf)
}

// buffer returns an empty buffer for a request.
func (c *Client) buffer() *[]byte {
	buf, _ := c.buffers.Get().(*[]byte) // the pool makes nothing else
	*buf = (*buf)[:0]
	return buf
}

func (c *Client) recycle(buf *[]byte) {
	if cap(*buf) <= maxPooled {
		c.buffers.Put(buf)
	}
}

// opened takes a reply apart: what follows its first byte, or the refusal.
func opened(b []byte, err error) ([]byte, error) {
	switch {
	case err != nil && isOverload(err):
		return nil, message.MarkNotRun(fmt.Errorf("%w: %w", message.ErrOverloaded, err))
	case err != nil && transport.NotRun(err):
		return nil, message.MarkNotRun(err)
	case err != nil:
		return nil, err
	case len(b) == 0:
		return nil, errEmptyReply
	case b[0] == replyRefusal:
		return nil, message.DecodeError(b[1:])
	case b[0] == replyStale:
		return nil, decodeNamedView(b[1:])
	}
	return b[1:], nil
}

// isOverload reports whether a call did not run because too many are under way. A node declines calls for other reasons
// too, such as a shutdown, and only the text tells them apart.
func isOverload(err error) bool {
	return transport.NotRun(err) &&
		(errors.Is(err, transport.ErrQueueFull) || errors.Is(err, transport.ErrBusy) && strings.Contains(err.Error(), tooManyRequests))
}
