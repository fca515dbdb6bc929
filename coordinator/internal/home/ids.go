package home

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// idSource issues the request ids by which a replica recognizes a retry. It also tracks which requests have ended, so
// that their replies can be dropped. It is safe for concurrent use.
type idSource struct {
	process uint64 // the random suffix of all ids of this process

	mu   sync.Mutex
	last uint64
	open []kv.WriteID // ids of the requests in flight, sorted
	// deposits holds the long replies that replicas have sent before committing: see longreply.go. A request
	// may have several, one for each time that it ran, and any one of those runs may be the one that commits.
	deposits map[kv.WriteID][][]byte
	// tickets has an entry for each key with open tickets, under the hash of its name. Keys with the same hash share their
	// entry, which only makes their ledgers a little longer.
	tickets map[uint64]keyTickets
}

// keyTickets holds the sequence numbers for the next [kv.Ticket] of a key.
type keyTickets struct {
	open        []uint64 // sorted
	endedBefore uint64   // above every ticket that has ended
}

// requestID identifies a write or procedure that this node sends to a home, until [idSource.endRequest].
type requestID struct {
	id           kv.WriteID // the client's id, or else own
	own          kv.WriteID // the id that this node has issued for the request, or zero
	ticket       kv.Ticket
	keyHash      uint64
	isOnlySender bool // see [message.RetryInfo]
}

// beginRequest identifies a request for a linearizable bucket. clientID may be zero, and isFirstAttempt says that the client
// has not sent it before.
func (sq *Sequencer) beginRequest(key kv.Key, clientID kv.WriteID, isFirstAttempt bool) requestID {
	if sq.pool.OldestRelease() >= release.V09 {
		return sq.ids.issueTicket(sq.pool.Now(), key, clientID, isFirstAttempt)
	}
	if !clientID.IsZero() {
		return requestID{id: clientID}
	}
	id := sq.ids.issueID(sq.pool.Now())
	return requestID{id: id, own: id}
}

// issueTicket is [idSource.issueID] for a request that gets a ticket if possible.
//
// A ledger is forgotten by the time in its tickets, but a late attempt is refused by the time in the client's id. So a request
// gets no ticket if those times are far apart.
func (s *idSource) issueTicket(now time.Time, key kv.Key, clientID kv.WriteID, isFirstAttempt bool) requestID {
	r := requestID{keyHash: xxhash.Sum64String(key.Name)}
	s.mu.Lock()
	defer s.mu.Unlock()
	r.own = s.issueLocked(now)
	r.id = cmp.Or(clientID, r.own)
	k, lag := s.tickets[r.keyHash], r.own.Issued().Sub(r.id.Issued())
	if len(k.open) == kv.MaxTickets || lag < -message.WriteIDWindow/2 || lag > message.WriteIDWindow {
		return r
	}
	k.endedBefore = cmp.Or(k.endedBefore, r.own.Sequence())
	r.ticket, r.isOnlySender = kv.Ticket{ID: r.own, EndedBefore: k.endedBefore}, isFirstAttempt || clientID.IsZero()
	if overtaken, _ := slices.BinarySearch(k.open, k.endedBefore); overtaken > 0 {
		r.ticket.Open = slices.Clone(k.open[:overtaken])
	}
	if s.tickets == nil {
		s.tickets = make(map[uint64]keyTickets)
	}
	k.open = append(k.open, r.own.Sequence())
	s.tickets[r.keyHash] = k
	return r
}

// endRequest records that this process has finished a request, and will not retry it. Homes may then drop its reply, and
// refuse any delayed copy of it.
func (s *idSource) endRequest(r *requestID) {
	if r.own.IsZero() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.endLocked(r.own)
	if r.ticket.ID.IsZero() {
		return
	}
	k := s.tickets[r.keyHash]
	if at, ok := slices.BinarySearch(k.open, r.own.Sequence()); ok {
		copy(k.open[1:], k.open[:at])
		k.open, k.endedBefore = k.open[1:], max(k.endedBefore, r.own.Sequence()+1)
	}
	if len(k.open) == 0 {
		delete(s.tickets, r.keyHash)
	} else {
		s.tickets[r.keyHash] = k
	}
}

// idsPerMillisecond is how many ids the UUID format leaves room for in one millisecond.
const idsPerMillisecond = 1 << 12

// issueID returns an id that is later than all before it. The caller must pass it to [idSource.endID].
func (s *idSource) issueID(now time.Time) kv.WriteID {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.issueLocked(now)
}

func (s *idSource) issueLocked(now time.Time) kv.WriteID {
	s.last = max(s.last+1, uint64(max(0, now.UnixMilli()))*idsPerMillisecond)
	id := s.buildID(s.last)
	s.open = append(s.open, id)
	return id
}

func (s *idSource) buildID(n uint64) kv.WriteID {
	parts := [...]uint64{n % idsPerMillisecond, s.process}
	return kv.NewWriteID(time.UnixMilli(int64(n/idsPerMillisecond)), func() (part uint64) {
		part, parts[0] = parts[0], parts[1]
		return part
	})
}

// endID records that this process has finished the request with the given id, and will not retry it. Replicas
// refuse any delayed copy of the request: see [kv.Home.Dropped].
func (s *idSource) endID(id kv.WriteID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.endLocked(id)
}

func (s *idSource) endLocked(id kv.WriteID) {
	if at, ok := slices.BinarySearchFunc(s.open, id, kv.WriteID.Compare); ok {
		copy(s.open[1:], s.open[:at]) // requests end roughly in order, so few IDs precede this one
		s.open = s.open[1:]
	}
	delete(s.deposits, id)
}

// maxDeposits bounds the number of different long replies that a node keeps for one of its requests.
const maxDeposits = 8

// keepReply keeps a reply until the request id ends, and returns a reference to it. The reference is the id
// followed by an index. No real reply can be mistaken for it, because scripts and clients never see the id.
func (s *idSource) keepReply(id kv.WriteID, reply []byte) (reference []byte, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, open := slices.BinarySearchFunc(s.open, id, kv.WriteID.Compare); !open {
		return nil, errors.New("the request has already ended")
	}
	kept := s.deposits[id]
	if at := slices.IndexFunc(kept, func(b []byte) bool { return bytes.Equal(b, reply) }); at >= 0 {
		return append(id[:], byte(at)), nil
	}
	if len(kept) == maxDeposits {
		return nil, errors.New("the request has been restarted too often")
	}
	if s.deposits == nil {
		s.deposits = make(map[kv.WriteID][][]byte)
	}
	s.deposits[id] = append(kept, reply)
	return append(id[:], byte(len(kept))), nil
}

// resolveReply returns the reply that a reference from [idSource.keepReply] stands for. It returns any other
// reply unchanged.
func (s *idSource) resolveReply(id kv.WriteID, reply []byte) []byte {
	index, ok := bytes.CutPrefix(reply, id[:])
	if !ok || len(index) != 1 {
		return reply
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if kept := s.deposits[id]; int(index[0]) < len(kept) {
		return kept[index[0]]
	}
	return reply
}

// oldestOpen returns the id of this process's oldest unfinished request, or the next id if there is none.
func (s *idSource) oldestOpen() kv.WriteID {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.open) > 0 {
		return s.open[0]
	}
	return s.buildID(s.last + 1)
}

// senders records when each remote process last sent this node a procedure (a script or command) to run. It
// uses only this node's clock. The zero value is ready, and safe for concurrent use.
type senders struct {
	mu          sync.Mutex
	lastRequest map[uint64]time.Time
}

// maxSenders limits the table that records when each remote process last sent a request. A full table is
// cleared. That is harmless: the processes just count as recently active again.
const maxSenders = 1024

func (s *senders) noteRequest(id kv.WriteID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.noteLocked(id)
}

// noteLocked sets the time of the last request to now, for the process that issued id. The caller holds mu.
func (s *senders) noteLocked(id kv.WriteID) {
	if s.lastRequest == nil || len(s.lastRequest) >= maxSenders {
		s.lastRequest = make(map[uint64]time.Time)
	}
	s.lastRequest[id.Maker()] = time.Now()
}

// silentFor returns for how long the process that issued id has sent nothing. An unknown process is treated
// as if it had just sent a request.
func (s *senders) silentFor(id kv.WriteID) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at, ok := s.lastRequest[id.Maker()]; ok {
		return time.Since(at)
	}
	s.noteLocked(id)
	return 0
}
