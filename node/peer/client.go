// Package peer implements the protocol between nodes: the requests that a coordinator sends to replicas, and
// the requests by which nodes repair each other. [Client] sends them over a transport, and [Server] serves
// them.
//
// Repairs move data in one way only: a node pulls whole records from another node and merges them itself, at
// its own pace. A node that finds another replica stale sends it a repair request, which names the keys to
// pull.
//
// Requests for records carry a fence, which is the digest of the sender's view of the cluster layout. A
// replica with a different view rejects the request, and the two nodes then exchange their views.
//
// The message types are defined here or in the package that makes the call. The first byte of every reply
// says whether a result or an error follows.
package peer

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// The method numbers identify requests on the wire. Earlier releases used 17, 18, 21, 27, 36, 41 and 47. Never
// reuse a number.
const (
	methodFetch          transport.Method = 1
	methodStore          transport.Method = 2
	methodValue          transport.Method = 3
	methodForward        transport.Method = 4
	methodPull           transport.Method = 5
	methodRepair         transport.Method = 6
	methodAnnounce       transport.Method = 7
	methodCompare        transport.Method = 8
	methodChildren       transport.Method = 9
	methodKeys           transport.Method = 10
	methodConfirm        transport.Method = 11
	methodApply          transport.Method = 12
	methodReapNumbers    transport.Method = 13
	methodLayouts        transport.Method = 14
	methodShare          transport.Method = 15
	methodBuckets        transport.Method = 16
	methodNames          transport.Method = 19
	methodAccess         transport.Method = 20
	methodFallback       transport.Method = 22
	methodFetchUnless    transport.Method = 23
	methodClocks         transport.Method = 24
	methodFetchByHome    transport.Method = 25 // a read by the leader of a linearizable key
	methodStoreByHome    transport.Method = 26
	methodHomeEpochs     transport.Method = 28
	methodFetchAll       transport.Method = 29
	methodLease          transport.Method = 30 // sent only by release 0.8
	methodRun            transport.Method = 31
	methodScript         transport.Method = 32
	methodPublish        transport.Method = 33
	methodAudience       transport.Method = 34
	methodExact          transport.Method = 35
	methodWakeClient     transport.Method = 37
	methodHeartbeat      transport.Method = 38
	methodChanges        transport.Method = 39
	methodScan           transport.Method = 40
	methodProgress       transport.Method = 50
	methodDeposit        transport.Method = 51
	methodPublishBatches transport.Method = 60
	methodReserve        transport.Method = 70
	methodReleases       transport.Method = 71
	methodPledges        transport.Method = 72
	methodPledgeReport   transport.Method = 73
	methodConfirmAll     transport.Method = 74
	methodApplyAll       transport.Method = 75
	methodSuspendZones   transport.Method = 80
	methodRedisStatus    transport.Method = 81
	methodSplit          transport.Method = 123
)

// methodNamesReverse is methodNames for a listing in descending order.
const methodNamesReverse transport.Method = 91

// These methods save calls in a large cluster.
const (
	methodPublishRenewing  transport.Method = 82 // like methodPublish, but the reply ends with a promise
	methodBatchesRenewing  transport.Method = 83 // the same for methodPublishBatches
	methodRevokePromises   transport.Method = 84
	methodRelayCheckpoint  transport.Method = 85
	methodStoreCheckpoints transport.Method = 86
	methodRaiseReapNumbers transport.Method = 90
)

// These methods carry the keys of several requests.
const (
	methodMatch      transport.Method = 76
	methodStoreAll   transport.Method = 77
	methodForwardAll transport.Method = 78
)

// The first byte of a reply says what follows it.
const (
	replyOK    = 0
	replyError = 1
	replyStale = 2 // rejected because the replica knows different ring layouts; their digest follows

	replyWaited = 3 // the longest wait of a forwarded request follows, and then its reply
)

var errEmptyReply = errors.New("the peer sent an empty reply")

// Replica is this node's local replica, which reads and writes the records stored here.
type Replica interface {
	Fetch(req message.FetchRequest) (message.FetchReply, error)
	// FetchNow is the non-blocking form of Fetch. If Fetch would block or read a lot of data, FetchNow does
	// nothing and sets the result waits to true.
	FetchNow(req message.FetchRequest) (reply message.FetchReply, waits bool, err error)
	// ReadSettled and Match serve [message.Matcher], and do not block.
	ReadSettled(fence uint64, own kv.Slot) (r kv.Record, digest uint64, ok bool)
	Match(req *message.MatchRequest) (message.MatchReply, error)
	Value(req message.ValueRequest) ([]byte, error)
	Store(req message.StoreRequest, done func(error))
	Names(req message.ListRequest) (message.ListReply, error)
}

// Client sends requests to the replicas of a cluster. It reaches other nodes over the transport and calls the
// local replica directly. It is safe for concurrent use.
type Client struct {
	self         kv.NodeID
	local        Replica
	merger       Merger
	views        Views
	transport    transport.Transport
	lastSequence atomic.Uint64
	repairSlots  chan struct{} // semaphore that limits the repair requests being served
	lastRepair   atomic.Int64  // when this node last finished a repair request for several keys, in Unix nanoseconds
	budget       *budget.Budget
	isMember     func(kv.NodeID) bool
	running      sync.WaitGroup // tracks the goroutines that run blocking reads of the local replica
	exchange     viewExchange
	onResume     func(place uint64)
	stores       []storeBatch // not sent yet; used only by the store's commit goroutine
}

var _ message.Replicas = (*Client)(nil)

// Config holds the dependencies of a [Client]. All fields except Budget and OnResume are required.
type Config struct {
	Self      kv.NodeID
	Local     Replica
	Merger    Merger
	Views     Views
	Transport transport.Transport
	// Member reports whether a node is a member of the cluster or has been proposed as one.
	Member func(kv.NodeID) bool
	// Budget paces the repair requests that this node serves.
	Budget *budget.Budget
	// OnResume is called between the results of a batch. The simulation pauses in it, so that the writes resume in order.
	OnResume func(place uint64)
}

// NewClient returns a client for the node cfg.Self. The node's store must call [Client.FlushStores] before each commit.
func NewClient(cfg Config) *Client {
	return &Client{
		self: cfg.Self, local: cfg.Local, merger: cfg.Merger, views: cfg.Views, transport: cfg.Transport,
		repairSlots: make(chan struct{}, maxRepairs), budget: cfg.Budget, isMember: cfg.Member,
		onResume: cfg.OnResume,
	}
}

// Wait blocks until the goroutines started for the coordinator's requests have finished. The coordinator must
// be closed first.
func (c *Client) Wait() { c.running.Wait() }

// Fetch implements [message.Replicas].
func (c *Client) Fetch(
	ctx context.Context, to kv.NodeID, req message.FetchRequest, done func(message.FetchReply, error),
) {
	if to == c.self {
		c.fetchLocal(req, traceLocalRead(ctx, c, methodFetch, done))
		return
	}
	if len(req.Fence.Full) > 0 {
		c.fetchWithView(ctx, to, req, done)
		return
	}
	c.fetchRemote(ctx, to, req, done)
}

// fetchRemote sends a read request to another node. It picks the RPC method by the optional fields that req
// uses, because each method encodes different ones.
func (c *Client) fetchRemote(
	ctx context.Context, to kv.NodeID, req message.FetchRequest, done func(message.FetchReply, error),
) {
	receive := decodeCallback(c, message.DecodeFetchReply, done)
	if req.Epoch != 0 {
		sendAsync(ctx, c, to, methodFetchByHome, message.FetchByHome{FetchRequest: req}, receive)
		return
	}
	if req.KnownDigest == 0 {
		sendAsync(ctx, c, to, methodFetch, req, receive)
		return
	}
	sendAsync(ctx, c, to, methodFetchUnless, message.ConditionalFetch{FetchRequest: req}, receive)
}

// fetchLocal reads this node's own record. It starts a goroutine only if the read would block.
func (c *Client) fetchLocal(req message.FetchRequest, done func(message.FetchReply, error)) {
	got, waits, err := c.local.FetchNow(req)
	if !waits {
		done(got, err)
		return
	}
	c.running.Go(func() { done(c.local.Fetch(req)) })
}

// Store implements [message.Replicas].
func (c *Client) Store(ctx context.Context, to kv.NodeID, req message.StoreRequest, done func(error)) {
	if req.InCommit && to != c.self && c.queueStore(ctx, to, &req, done) {
		return
	}
	if to == c.self {
		storeTraced(c.local, trace.From(ctx), &req, done)
		return
	}
	if len(req.Fence.Full) > 0 {
		c.storeWithView(ctx, to, req, done)
		return
	}
	c.storeRemote(ctx, to, req, done)
}

func (c *Client) storeRemote(ctx context.Context, to kv.NodeID, req message.StoreRequest, done func(error)) {
	call := pendingStore{req.Session, done}
	receive := func(b []byte, err error) { c.finishStore(b, err, call) }
	if req.Epoch != 0 {
		sendAsync(ctx, c, to, methodStoreByHome, message.StoreByHome{StoreRequest: req}, receive)
		return
	}
	sendAsync(ctx, c, to, methodStore, req, receive)
}

// pendingStore is a store request that awaits its reply.
type pendingStore struct {
	session *message.Session
	done    func(error)
}

// finishStore passes the outcome of a store request to its callback.
func (c *Client) finishStore(reply []byte, err error, call pendingStore) {
	if reply, err = unwrapReply(reply, err); err != nil {
		c.exchange.resolveError(err, call.done)
		return
	}
	_, err = call.session.CutToken(reply)
	call.done(err)
}

// Value implements [message.Replicas].
func (c *Client) Value(ctx context.Context, to kv.NodeID, req message.ValueRequest) ([]byte, error) {
	if to == c.self {
		span := c.beginCall(trace.From(ctx), to, methodValue)
		value, err := c.local.Value(req)
		span.End(err)
		return value, err
	}
	return sendViewOnceSync(c, to, req.Fence, func(f message.Fence) ([]byte, error) {
		req.Fence = f
		return c.call(ctx, to, methodValue, req)
	})
}

// Names implements [message.Replicas].
func (c *Client) Names(ctx context.Context, to kv.NodeID, req message.ListRequest) (message.ListReply, error) {
	if to == c.self {
		span := c.beginCall(trace.From(ctx), to, methodNames)
		names, err := c.local.Names(req)
		span.End(err)
		return names, err
	}
	return sendViewOnceSync(c, to, req.Fence, func(f message.Fence) (message.ListReply, error) {
		req.Fence = f
		if req.Index != 0 {
			return callDecoded(ctx, c, to, methodQuery, req, req.DecodeQueryReply)
		}
		if req.Reverse {
			return callDecoded(ctx, c, to, methodNamesReverse, req, message.DecodeReverseListReply)
		}
		return callDecoded(ctx, c, to, methodNames, req, message.DecodeListReply)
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

// RoundTrip returns the network's round-trip time to a node. It is 0 for this node, and for one that has not been measured.
func (c *Client) RoundTrip(id kv.NodeID) time.Duration { return c.transport.RoundTrip(id) }

// encodable is a request or reply that can append its wire encoding to a buffer.
type encodable interface {
	Append(dst []byte) []byte
}

// callDecoded sends one request, waits for the reply and decodes it. If the transport rejects the request as
// busy or because its queue is full, callDecoded reports that the node is overloaded.
func callDecoded[Reply any](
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

// typicalRequestBytes is enough for the encoding of most requests that carry no value.
const typicalRequestBytes = 128

// call sends one request, waits for the reply and returns it without its status byte.
func (c *Client) call(ctx context.Context, to kv.NodeID, m transport.Method, msg encodable) ([]byte, error) {
	// The request's buffer is in use until the reply arrives, which is too long for a pooled one.
	b, err := c.callRaw(ctx, to, m, msg.Append(make([]byte, 0, typicalRequestBytes)))
	if b, err = unwrapReply(b, err); err != nil {
		return nil, c.exchange.resolveErrorSync(err)
	}
	return b, nil
}

// sendAsync sends one request without waiting. done receives the raw reply.
func sendAsync[M encodable](
	ctx context.Context, c *Client, to kv.NodeID, m transport.Method, msg M, done func(reply []byte, err error),
) {
	buf := getBuffer()
	*buf = msg.Append(*buf)
	c.sendRaw(ctx, to, m, *buf, done)
	putBuffer(buf)
}

// buffers pools the buffers in which requests and replies are encoded. A buffer is in use only briefly,
// because the transport copies it without blocking. The pool therefore holds only about one buffer per
// processor, and can afford large ones.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

// maxPooled is the capacity of the largest buffer that is returned to the pool.
const maxPooled = 2 << 20

// getBuffer returns an empty buffer from the pool.
func getBuffer() *[]byte {
	buf, _ := buffers.Get().(*[]byte) // the pool holds no other type
	*buf = (*buf)[:0]
	return buf
}

func putBuffer(buf *[]byte) {
	if cap(*buf) <= maxPooled {
		buffers.Put(buf)
	}
}

// unwrapReply returns the body of a reply without its status byte, or the error that the reply carries. If a
// transport error proves that the request never ran, the returned error says so; see [message.NotRun].
func unwrapReply(b []byte, err error) ([]byte, error) {
	switch {
	case err != nil && transport.NotRun(err):
		return nil, message.MarkNotRun(classifyRefusal(err))
	case err != nil:
		return nil, err
	case len(b) == 0:
		return nil, errEmptyReply
	case b[0] == replyError:
		return nil, message.DecodeError(b[1:])
	case b[0] == replyStale:
		return nil, decodeStaleDigest(b[1:])
	}
	return b[1:], nil
}
