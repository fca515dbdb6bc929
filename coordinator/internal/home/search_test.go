package home

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// This file searches all orders in which a few requests for one key begin, run and end. The homes of a key run its steps one after
// the other, so the search has one record, and a failover is a further attempt. Any attempt may arrive at any time, even after its
// request has ended. Production code issues the tickets, looks for earlier attempts, and stores the replies.

var searchTime = time.UnixMilli(1 << 40)

// searchRequest describes a request that a node sends to the home.
type searchRequest struct {
	node     int
	clientID kv.WriteID // zero if the node issues the id
	isRetry  bool       // the client may have sent clientID through another node
}

// searchEvent is something that happens to the record at most once, besides the requests.
type searchEvent uint8

const (
	flooded    searchEvent = 1 << iota // other clients push all replies and dropped ids out of the record
	discarded                          // the home discards all replies, as if their senders were dead
	rolledBack                         // a home of release 0.8 discards the ledgers, which it takes for replies
)

type sentRequest struct {
	requestID

	since    kv.WriteID
	hasEnded bool
	// hasArrived says that the first attempt has arrived. Without a ticket, a request relies on that happening only once.
	hasArrived bool
}

type searchState struct {
	record kv.Record
	nodes  [2]sourceState
	sent   []sentRequest
	runs   map[kv.WriteID]int
	events searchEvent
	trace  []string
}

// sourceState is a copy of an [idSource].
type sourceState struct {
	last    uint64
	open    []kv.WriteID
	tickets map[uint64]keyTickets
}

type replySearch struct {
	write.Home // only the methods below are used

	t        *testing.T
	requests []searchRequest
	allowed  searchEvent
	pools    map[bool]*fanout.Pool // by whether a node has been rolled back
	step     uint64
	seen     map[uint64]bool
}

func (s *replySearch) Epoch() uint64 { return 1 }

func (s *replySearch) NextStep() uint64 {
	s.step++
	return s.step
}

func newSearchPool(oldest release.Number) *fanout.Pool {
	return &fanout.Pool{Config: fanout.Config{
		Clock: kv.NewClock(func() time.Time { return searchTime }), Defaults: fanout.Defaults{Timeout: time.Second},
		Now: func() time.Time { return searchTime }, OldestRelease: func() release.Number { return oldest },
	}}
}

// useNode calls use with the sequencer of a node, and returns the state afterward.
func (s *replySearch) useNode(st searchState, node int, use func(*Sequencer)) searchState {
	old := st.nodes[node]
	sq := &Sequencer{pool: s.pools[st.events&rolledBack != 0]}
	sq.ids.process = uint64(node+1) << 8
	sq.ids.last, sq.ids.open, sq.ids.tickets = old.last, slices.Clone(old.open), maps.Clone(old.tickets)
	for hash, k := range sq.ids.tickets {
		k.open = slices.Clone(k.open)
		sq.ids.tickets[hash] = k
	}
	use(sq)
	st.nodes[node] = sourceState{last: sq.ids.last, open: sq.ids.open, tickets: sq.ids.tickets}
	return st
}

func (s *replySearch) beginRequest(st searchState) searchState {
	r := s.requests[len(st.sent)]
	var sent sentRequest
	st = s.useNode(st, r.node, func(sq *Sequencer) {
		sent.requestID = sq.beginRequest(kv.Key{Name: "k"}, r.clientID, !r.isRetry && !r.clientID.IsZero())
		sent.since = sq.ids.oldestOpen()
	})
	st.sent = append(slices.Clip(st.sent), sent)
	return st
}

func (s *replySearch) endRequest(st searchState, i int) searchState {
	st.sent = slices.Clone(st.sent)
	st.sent[i].hasEnded = true
	return s.useNode(st, s.requests[i].node, func(sq *Sequencer) { sq.ids.endRequest(&st.sent[i].requestID) })
}

// runAttempt delivers the first attempt of request i, or the one after a failover.
func (s *replySearch) runAttempt(st searchState, i int, isFailover bool) searchState {
	r := st.sent[i]
	if !isFailover && r.ticket.ID.IsZero() {
		if r.hasArrived {
			return st
		}
		st.sent = slices.Clone(st.sent)
		st.sent[i].hasArrived = true
	}
	retry := &message.RetryInfo{
		MayHaveRun: isFailover || s.requests[i].isRetry, EndedBefore: r.since, Ticket: r.ticket, IsOnlySender: r.isOnlySender,
	}
	reply, isRepeat, err := write.FindReply(s.pools[st.events&rolledBack != 0], r.id, retry, st.record)
	isShared := func(o searchRequest) bool { return o.isRetry }
	switch {
	case isRepeat && !bytes.Equal(reply, r.id[:]):
		s.t.Fatalf("request %d gets the reply of another: %q", i, st.trace)
	case err != nil && !r.hasEnded && st.events&^flooded == 0 && !slices.ContainsFunc(s.requests, isShared):
		s.t.Fatalf("request %d is refused, although no client has retried: %q", i, st.trace)
	case isRepeat || err != nil:
		return st
	case st.runs[r.id] > 0:
		s.t.Fatalf("request %d runs twice: %q", i, st.trace)
	}
	put := message.Put{WriteID: r.id, Ops: []message.Op{{Verb: message.VerbResend}}}
	in := write.NewStep(message.ForwardRequest{Put: put, IsFirstAttempt: !retry.MayHaveRun, Retry: retry}, quorum.Plan{}, &bucket.Entry{}, s)
	st.record = in.StampVersion(st.record, st.record, kv.Reply{ID: r.id, Ticket: retry.GetTicket(), Data: r.id[:]})
	st.runs = maps.Clone(st.runs)
	st.runs[r.id]++
	return st
}

func (s *replySearch) applyEvent(st searchState, event searchEvent) searchState {
	old, discards := st.record, func(kv.Answer) bool { return event == discarded }
	var answers []kv.Answer
	switch {
	case event == flooded:
		for i := range uint64(kv.MaxAnswers * 3 / 2) {
			answers = append(answers, kv.Answer{ID: kv.NewWriteID(searchTime.Add(time.Second), func() uint64 { return (i + 100) << 2 })})
		}
	case event == rolledBack && old.Home != nil:
		h := *old.Home
		h.Answers = slices.Clone(h.Answers)
		for i := range h.Answers {
			if h.Answers[i].IsLedger() {
				h.Answers[i].Data = []byte("ledger")
			}
		}
		old.Home, discards = &h, func(a kv.Answer) bool { return string(a.Data) == "ledger" }
	}
	st.record, st.events = old.By(1, s.NextStep(), old, discards, answers...), st.events|event
	return st
}

// digest identifies a state, apart from the record's version.
func (st *searchState) digest() uint64 {
	r := st.record
	if r.Home != nil {
		r.Home = &kv.Home{Number: 1, Step: 1, Answers: r.Home.Answers, Dropped: r.Home.Dropped}
	}
	b := append(kv.AppendRecord(nil, r), byte(st.events))
	for _, r := range st.sent {
		b = wire.AppendUint64s(b, append([]uint64{r.ticket.EndedBefore, r.since.Sequence()}, r.ticket.Open...))
		b = append(wire.AppendBool(wire.AppendBool(b, r.hasEnded), r.hasArrived), byte(st.runs[r.id]))
	}
	return kv.Checksum(b)
}

func (s *replySearch) visit(st searchState, trace []string, move string, args ...any) {
	name := st.digest()
	if s.seen[name] {
		return
	}
	s.seen[name], st.trace = true, append(slices.Clip(trace), fmt.Sprintf(move, args...))
	if len(st.sent) < len(s.requests) {
		s.visit(s.beginRequest(st), st.trace, "begin %d", len(st.sent))
	}
	for i, r := range st.sent {
		s.visit(s.runAttempt(st, i, false), st.trace, "run the first attempt of %d", i)
		s.visit(s.runAttempt(st, i, true), st.trace, "run the second attempt of %d", i)
		if !r.hasEnded {
			s.visit(s.endRequest(st, i), st.trace, "end %d", i)
		}
	}
	for event := flooded; event <= rolledBack; event <<= 1 {
		if st.events&event == 0 && s.allowed&event != 0 {
			s.visit(s.applyEvent(st, event), st.trace, "event %d", event)
		}
	}
}

// No request runs twice. Unless a client retries or a ledger is discarded, no open request is refused, however busy its key is.
func TestSearchAttemptsAtHome(t *testing.T) {
	client := kv.NewWriteID(searchTime.Add(-time.Millisecond), func() uint64 { return 1 << 20 })
	for name, tt := range map[string]struct {
		requests []searchRequest
		events   searchEvent
	}{
		"four requests":    {make([]searchRequest, 4), 0},
		"a busy key":       {[]searchRequest{{}, {clientID: client}, {}}, flooded},
		"two nodes":        {[]searchRequest{{}, {node: 1}, {}}, discarded},
		"a rollback":       {make([]searchRequest, 2), flooded | discarded | rolledBack},
		"a client's retry": {[]searchRequest{{clientID: client}, {node: 1, clientID: client, isRetry: true}}, flooded | discarded | rolledBack},
	} {
		t.Run(name, func(t *testing.T) {
			s := &replySearch{t: t, requests: tt.requests, allowed: tt.events, seen: make(map[uint64]bool)}
			s.pools = map[bool]*fanout.Pool{false: newSearchPool(release.V09), true: newSearchPool(release.V08)}
			s.visit(searchState{runs: make(map[kv.WriteID]int)}, nil, "start")
			t.Logf("%d states", len(s.seen))
		})
	}
}
