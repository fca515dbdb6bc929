package trace

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

const (
	// MaxTraces is the number of requested traces that a node keeps.
	MaxTraces = 256
	// maxParts is the number of unfinished parts that a node keeps until their callers ask for them, a round trip later.
	maxParts = 1024
	// idDigits is the length of a trace's ID, whose first half is the ID of the node that keeps the trace.
	idDigits = 32
)

// ErrNotFound is the error for a trace that its node does not have.
var ErrNotFound = errors.New("no such trace")

// Exporter sends the traces of some requests to another system.
type Exporter interface {
	// Sample is called before each request on keys, with its W3C headers, which may be empty or invalid and must not be
	// retained. It returns nil, without allocating, to skip the request. Otherwise export is called once, on any goroutine,
	// when the trace is complete. Neither function may block.
	Sample(traceparent, tracestate []byte) (export func(*Timeline))
}

// Member is a node of the cluster.
type Member struct {
	ID         kv.NodeID
	Name, Zone string
}

// Cluster gives a tracer access to the other nodes.
type Cluster interface {
	// Members and RoundTrip must not block.
	Members() []Member
	RoundTrip(id kv.NodeID) time.Duration
	// FetchTrace calls [Tracer.Find] on another node.
	FetchTrace(ctx context.Context, from kv.NodeID, id string, wait time.Duration) (*Timeline, error)
}

// Tracer starts the traces of one node, and keeps the latest ones. The zero value serves a node without a cluster. It is safe
// for concurrent use, but its fields must be set before the first request.
type Tracer struct {
	Self     kv.NodeID
	Cluster  Cluster  // may be nil
	Exporter Exporter // may be nil

	traces, parts recorderStore
}

// Sample asks the exporter, if there is one, whether it wants the trace of a request.
func (t *Tracer) Sample(traceparent, tracestate []byte) (export func(*Timeline)) {
	if t.Exporter == nil {
		return nil
	}
	return t.Exporter.Sample(traceparent, tracestate)
}

// Start begins the trace of a client's request. export may be nil. The caller must call [Recorder.Finish].
func (t *Tracer) Start(req Request, began time.Time, export func(*Timeline)) *Recorder {
	req.Bucket, req.Key = shortenText(req.Bucket), jsontext.Text(shortenText(string(req.Key)))
	id := fmt.Sprintf("%016x%016x", uint64(t.Self), rand.Uint64())
	return &Recorder{began: began, log: &eventLog{
		tracer: t, export: export, done: make(chan struct{}), holds: 1, parts: make(map[int]*Timeline),
		timeline: Timeline{Request: req, ID: id, Node: t.findName(t.Self), Start: began},
	}}
}

// StartPart begins this node's part of another node's trace.
func (t *Tracer) StartPart() *Recorder { return t.Start(Request{}, time.Now(), nil) }

// Keep makes a trace available to [Tracer.Find], and forgets the oldest one if there are too many.
func (t *Tracer) Keep(r *Recorder) { t.traces.addRecorder(r, MaxTraces) }

// KeepPart makes a part available to [Tracer.FindPart].
func (t *Tracer) KeepPart(r *Recorder) { t.parts.addRecorder(r, maxParts) }

// Find returns a trace that any member keeps. It waits for the trace to complete, but not for longer than wait.
func (t *Tracer) Find(ctx context.Context, id string, wait time.Duration) (*Timeline, error) {
	if len(id) != idDigits {
		return nil, ErrNotFound
	}
	number, err := strconv.ParseUint(id[:idDigits/2], 16, 64)
	keeper := kv.NodeID(number)
	switch {
	case keeper == t.Self:
		return t.traces.awaitTimeline(ctx, id, wait)
	case err != nil || !slices.ContainsFunc(t.listMembers(), func(m Member) bool { return m.ID == keeper }):
		return nil, ErrNotFound
	}
	found, err := t.Cluster.FetchTrace(ctx, keeper, id, wait)
	if err != nil {
		return nil, fmt.Errorf("node %s keeps the trace: %w", t.findName(keeper), err)
	}
	return found, nil
}

// FindPart is like [Tracer.Find] for a part that this node keeps.
func (t *Tracer) FindPart(ctx context.Context, id string, wait time.Duration) (*Timeline, error) {
	return t.parts.awaitTimeline(ctx, id, wait)
}

func (t *Tracer) listMembers() []Member {
	if t.Cluster == nil {
		return nil
	}
	return t.Cluster.Members()
}

func (t *Tracer) findName(id kv.NodeID) string {
	for _, m := range t.listMembers() {
		if m.ID == id {
			return m.Name
		}
	}
	return id.String()
}

// describeNodes returns the members that the events name.
func (t *Tracer) describeNodes(events []Event) []Node {
	nodes := []Node{}
	for _, m := range t.listMembers() {
		if slices.ContainsFunc(events, func(e Event) bool {
			return e.Node == m.Name || e.Peer == m.Name || (e.Placement != nil && slices.Contains(e.Placement.Replicas, m.Name))
		}) {
			nodes = append(nodes, Node{Name: m.Name, Zone: m.Zone, RoundTripMicroseconds: t.Cluster.RoundTrip(m.ID).Microseconds()})
		}
	}
	return nodes
}

// recorderStore keeps the latest recorders by the IDs of their traces.
type recorderStore struct {
	mu    sync.Mutex
	byID  map[string]*Recorder
	order []string // oldest first
}

func (s *recorderStore) addRecorder(r *Recorder, limit int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byID == nil {
		s.byID = make(map[string]*Recorder)
	}
	if len(s.order) == limit {
		delete(s.byID, s.order[0])
		s.order = s.order[1:]
	}
	s.byID[r.ID()], s.order = r, append(s.order, r.ID())
}

func (s *recorderStore) awaitTimeline(ctx context.Context, id string, wait time.Duration) (*Timeline, error) {
	s.mu.Lock()
	r := s.byID[id]
	s.mu.Unlock()
	if r == nil {
		return nil, ErrNotFound
	}
	select {
	case <-r.log.done:
	case <-time.After(wait):
	case <-ctx.Done():
	}
	return r.Timeline(), nil
}
