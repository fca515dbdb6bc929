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

// maxAside bounds the requests that are served beside the read loops, and maxPrograms the
// programs among them, which wait for one another and have places of their own. Each node
// sends few at once that concern one key.
const (
	maxAside    = 1024
	maxPrograms = 1024
)

// Coordinator takes the writes and programs that other nodes hand to this one.
type Coordinator interface {
	Forwarded(ctx context.Context, req message.ForwardRequest) (message.PutDone, error)
	ForwardedNow(ctx context.Context, req message.ForwardRequest, done func(message.PutDone, error)) bool
	Exactly(ctx context.Context, req message.ExactRequest) (message.FetchReply, error)
	Ran(ctx context.Context, req message.RunRequest) ([]byte, error)
	Progress() uint64
}

// Server answers what other nodes ask of this one. Most fetches, and stores, are
// short and answered on the read loop of their connection, the store's answer
// from its commit; whatever waits is served aside, in a bounded number of
// goroutines.
type Server struct {
	Handlers

	forwards duplicates
	mending  map[transport.Method]handler // never changes
	shown    shownViews
	brought  arrivals[error] // views: what learning them came to

	aside     chan struct{}
	running   chan struct{} // programs
	listening chan struct{} // for news
	pulls     chan struct{}
	looks     chan struct{}
	lists     chan struct{}
	crew      *workerpool.Crew
}

// Handlers are what a node does for others. What repairs ask of a nil one is
// refused.
type Handlers struct {
	Replica     Replica
	Coordinator Coordinator
	// Learn makes the views that requests bring known to this node, durably,
	// before it returns.
	Learn func(ring.View) error

	Source        Source
	Nudges        Nudges
	Announcements Announcements
	Exchanges     Exchanges
	ReapRounds    ReapRounds
	Layouts       Layouts
	Buckets       Told[bucket.Table]
	Access        Told[access.Table]
	// Scripts are those of Redis clients that this node knows.
	Scripts *lua.Cache
	// Hub delivers messages to the clients of this node. Nil: it has none.
	Hub Hub
	// Waits has clients that wait. Nil: nobody does.
	Waits Waits
	// News tells who watches what changes here. Nil: nobody is told.
	News News
	// Takes reports whether this node takes what a schema stands for.
	Takes func(kv.Schema) bool
	// Clocks returns what the clocks of this node show.
	Clocks func() Clocks
	// Late returns how late timers of this node are, 0 while it has no clients.
	Late func() time.Duration
}

// NewServer returns a server.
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

// unknownMethod ends the refusal of a request that is younger than the node. Callers
// go by it.
const unknownMethod = "is not known to this version"

// tooManyRequests begins the refusal of a request for which the server or its transport has no room. Callers go by it.
const tooManyRequests = "too many requests"

// Wait returns once nothing is served any more; the transport must be closed
// before, so that nothing new comes.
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

// atOnce reports whether a request that does not wait needs nothing of serve:
// the most frequent ones go without its functions, which would be allocated.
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

// serve runs do, aside if it waits or if there is a view to be learnt first.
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

// notApplied is the refusal of a request that was not begun.
func notApplied(err error) error {
	return &kv.Error{Code: kv.CodeInternal, Outcome: kv.NotApplied, Message: err.Error()}
}

func (s *Server) besides(req *transport.Request, do func()) { s.among(s.aside, req, do) }

// among runs do if one of the places is free.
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

// takeOnce takes what was handed on, once: to give a write a dot again after its first
// attempt was reported as not applied would make that a lie. Everything else that nodes ask
// may come as often as it likes.
func (s *Server) takeOnce(req *transport.Request, take func(body []byte)) {
	rd := wire.NewReader(req.Body)
	number, body := rd.Uvarint(), rd.Rest()
	if rd.Err() == nil && !s.forwards.first(req.From, number) {
		req.Refuse("a duplicate of a call that came before, or one that is very late")
		return
	}
	take(body)
}

// replies are buffers for answers, which the transport copies.
var replies = sync.Pool{New: func() any { return new([]byte) }}

// reply answers with a message, or with the refusal err.
func reply[M encodable](s *Server, req *transport.Request, m M, err error) {
	if err != nil {
		s.refuse(req, err)
		return
	}
	buf, _ := replies.Get().(*[]byte) // the pool makes nothing else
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
