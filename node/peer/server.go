package peer

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/internal/workerpool"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// maxWorkers limits the requests that are served on worker goroutines instead of a connection's read loop.
// maxProcedures is a separate limit for procedures (such as Lua scripts), because they wait for one another.
// Each node sends only a few procedures for the same key at a time.
const (
	maxAside    = 1024
	maxPrograms = 1024
)

// Coordinator executes the writes, linearizable reads and procedures that other nodes forward to this node.
type Coordinator interface {
	Forwarded(ctx context.Context, req message.ForwardRequest) (message.PutDone, error)
	ForwardedNow(ctx context.Context, req message.ForwardRequest, done func(message.PutDone, error)) bool
	Exactly(ctx context.Context, req message.ExactRequest) (message.FetchReply, error)
	Ran(ctx context.Context, req message.RunRequest) ([]byte, error)
	Progress() uint64
}

// Server serves the requests of other nodes. Stores and most fetches are quick, so they run on the
// connection's read loop; the reply to a store is sent from its commit. Requests that may block run on a
// bounded number of worker goroutines.
type Server struct {
	Handlers

	forwards duplicates
	mending  map[transport.Method]handler // handlers of repair and maintenance methods; read-only after NewServer
	shown    shownViews
	brought  arrivals[error] // results of merging the views that peers have sent

	aside     chan struct{}
	running   chan struct{} // semaphore for procedures
	listening chan struct{} // semaphore for requests that wait for changes
	pulls     chan struct{}
	looks     chan struct{}
	lists     chan struct{}
	crew      *workerpool.Crew
}

// Handlers holds the components that serve requests from other nodes. A repair request for a nil component is
// rejected.
type Handlers struct {
	Replica     Replica
	Coordinator Coordinator
	// Learn merges a view that arrived with a request into this node's view, and returns once the result is
	// durable.
	Learn func(ring.View) error

	Source        Source
	Nudges        Nudges
	Announcements Announcements
	Exchanges     Exchanges
	ReapRounds    ReapRounds
	Layouts       Layouts
	Buckets       Told[bucket.Table]
	Access        Told[access.Table]
	// Scripts is this node's cache of the Lua scripts of Redis clients.
	Scripts *lua.Cache
	// Hub delivers pub/sub messages to this node's clients. It is nil if the node has no such clients.
	Hub Hub
	// Waits tracks the clients of blocking Redis commands. It is nil if the node has no such clients.
	Waits Waits
	// Changes reports this node's changes to watchers. If it is nil, no changes are reported.
	News News
	// HasSchema reports whether this node has enabled a storage schema.
	Takes func(kv.Schema) bool
	// Clocks returns a reading of this node's clocks.
	Clocks func() Clocks
	// SchedulerLag returns how late this node's timers fire, or 0 while the node has no clients.
	Late func() time.Duration
}

// NewServer returns a server that dispatches requests to h.
func NewServer(h Handlers) *Server {
	s := &Server{
		Handlers: h, aside: make(chan struct{}, maxAside), running: make(chan struct{}, maxPrograms),
		listening: make(chan struct{}, maxNewsAside),
		pulls:     make(chan struct{}, pullsAtOnce), looks: make(chan struct{}, looksAtOnce),
		lists: make(chan struct{}, listsAtOnce), crew: workerpool.New(),
	}
	s.mending = s.repairs()
	return s
}

// unknownMethod ends the error text for a method that this release does not have. Other nodes match this
// text, so it must not change.
const unknownMethod = "is not known to this version"

// tooManyRequests begins the error text for a request that exceeds a concurrency limit of the server or its
// transport. Other nodes match this text, so it must not change.
const tooManyRequests = "too many requests"

// Wait blocks until all worker goroutines have finished. The transport must be closed first, so that no new
// requests arrive.
func (s *Server) Wait() { s.crew.Close() }

// Handle implements [transport.Handler].
func (s *Server) Handle(ctx context.Context, req *transport.Request) {
	switch req.Method {
	case methodFetch:
		m, err := message.DecodeFetchRequest(req.Body)
		s.fetch(req, m, err)
	case methodUnless:
		m, err := message.DecodeFetchUnless(req.Body)
		s.fetch(req, m.FetchRequest, err)
	case methodFetchFor:
		m, err := message.DecodeFetchByHome(req.Body)
		s.fetch(req, m.FetchRequest, err)
	case methodFetchAll:
		s.fetchAll(req)
	case methodStore:
		m, err := message.DecodeStoreRequest(req.Body)
		s.take(req, m, err)
	case methodStoreFor:
		m, err := message.DecodeStoreByHome(req.Body)
		s.take(req, m.StoreRequest, err)
	case methodValue:
		m, err := message.DecodeValueRequest(req.Body)
		s.serve(req, m.Fence, err, true, func() {
			b, err := s.Replica.Value(m)
			s.answer(req, b, err)
		})
	case methodForward:
		s.takeOnce(req, func(body []byte) { s.forward(ctx, req, body) })
	case methodRun:
		s.takeOnce(req, func(body []byte) { s.run(ctx, req, body) })
	default:
		s.handleRare(ctx, req)
	}
}

func (s *Server) handleRare(ctx context.Context, req *transport.Request) {
	switch req.Method {
	case methodExact:
		m, err := message.DecodeExactRequest(req.Body)
		s.serve(req, m.Fence, err, true, func() {
			got, err := s.Coordinator.Exactly(ctx, m)
			reply(s, req, got, err)
		})
	case methodProgress:
		s.answer(req, binary.AppendUvarint(nil, s.Coordinator.Progress()), nil)
	case methodLease:
		s.lease(req)
	case methodScript:
		s.script(req)
	case methodPublishBatches:
		s.publishBatches(req)
	case methodPublish:
		s.publish(req)
	case methodAudience:
		s.audience(req)
	case methodCallClient:
		s.callClient(req)
	case methodVisit:
		s.visit(req)
	case methodNews:
		s.news(ctx, req)
	case methodScan:
		s.scan(ctx, req)
	default:
		if handle, ok := s.mending[req.Method]; ok {
			handle(ctx, req)
			return
		}
		req.Refuse(fmt.Sprintf("method %d %s", req.Method, unknownMethod))
	}
}

// canServeInline reports whether a request decoded without error and carries no view to merge. The most
// frequent requests then bypass [Server.dispatch], whose closures would allocate.
func atOnce(f message.Fence, err error) bool { return err == nil && len(f.Full) == 0 }

func (s *Server) fetch(req *transport.Request, m message.FetchRequest, err error) {
	if atOnce(m.Fence, err) {
		s.fetchNow(req, m)
		return
	}
	s.fetchAside(req, m, err)
}

func (s *Server) take(req *transport.Request, m message.StoreRequest, err error) {
	if atOnce(m.Fence, err) {
		s.store(req, m)
		return
	}
	s.storeAside(req, m, err)
}

func (s *Server) fetchAside(req *transport.Request, m message.FetchRequest, err error) {
	s.serve(req, m.Fence, err, false, func() { s.fetchNow(req, m) })
}

func (s *Server) storeAside(req *transport.Request, m message.StoreRequest, err error) {
	s.serve(req, m.Fence, err, false, func() { s.store(req, m) })
}

func (s *Server) store(req *transport.Request, m message.StoreRequest) {
	s.Replica.Store(m, func(err error) { s.answer(req, nil, err) })
}

// dispatch runs do, or replies with err if the request failed to decode. do runs on a worker goroutine if it
// may block or if the fence carries a view that must be merged first.
func (s *Server) serve(req *transport.Request, f message.Fence, err error, waits bool, do func()) {
	switch {
	case err != nil:
		s.answer(req, nil, notApplied(err))
	case len(f.Full) > 0:
		s.besides(req, func() {
			if err := s.teach(req.From.ID, f); err != nil {
				s.answer(req, nil, notApplied(err))
				return
			}
			do()
		})
	case waits:
		s.besides(req, do)
	default:
		do()
	}
}

// errNotApplied wraps err to tell the caller that the request was not started.
func notApplied(err error) error {
	return &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: err.Error()}
}

func (s *Server) besides(req *transport.Request, do func()) { s.among(s.aside, req, do) }

// runLimited runs do on a worker goroutine if the semaphore has a free slot, and otherwise rejects the
// request.
func (s *Server) among(places chan struct{}, req *transport.Request, do func()) {
	select {
	case places <- struct{}{}:
	default:
		req.Refuse(tooManyRequests + " under way")
		return
	}
	s.crew.Do(func() {
		defer func() { <-places }()
		do()
	})
}

func (s *Server) fetchNow(req *transport.Request, m message.FetchRequest) {
	got, waits, err := s.Replica.FetchNow(m)
	if waits {
		s.fetchWaiting(req, m)
		return
	}
	reply(s, req, got, err)
}

func (s *Server) fetchWaiting(req *transport.Request, m message.FetchRequest) {
	s.besides(req, func() {
		got, err := s.Replica.Fetch(m)
		reply(s, req, got, err)
	})
}

// handleOnce passes a forwarded request to handle, unless it is a duplicate. A duplicate of a write could be
// applied after the first delivery was reported as not applied, which would make that report false. All other
// requests are idempotent.
func (s *Server) takeOnce(req *transport.Request, take func(body []byte)) {
	rd := wire.NewReader(req.Body)
	number, body := rd.Uvarint(), rd.Rest()
	if rd.Err() == nil && !s.forwards.first(req.From, number) {
		req.Refuse("a duplicate of a call that came before, or one that is very late")
		return
	}
	take(body)
}

// replyBuffers pools the buffers in which replies are encoded. The transport copies each reply, so a buffer
// can be reused immediately.
var replies = sync.Pool{New: func() any { return new([]byte) }}

// replyMessage replies to req with m, or with err if that is not nil.
func reply[M encodable](s *Server, req *transport.Request, m M, err error) {
	if err != nil {
		s.refuse(req, err)
		return
	}
	buf, _ := replies.Get().(*[]byte) // the pool holds no other type
	*buf = m.Append(append((*buf)[:0], replyAnswer))
	req.Reply(*buf)
	if cap(*buf) <= maxPooled {
		replies.Put(buf)
	}
}

func (s *Server) answer(req *transport.Request, body []byte, err error) {
	if err != nil {
		s.refuse(req, err)
		return
	}
	req.Reply(append([]byte{replyAnswer}, body...))
}
