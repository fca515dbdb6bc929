package home

import (
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// idSource issues the request ids by which a replica recognizes a retry. It also tracks which requests have ended, so
// that their replies can be dropped. It is safe for concurrent use.
type idSource struct {
	process uint64 // the random suffix of all ids of this process

	mu   sync.Mutex
	last uint64
	open []kv.WriteID // ids of the requests in flight, sorted
}

// idsPerMillisecond is how many ids the UUID format leaves room for in one millisecond.
const idsPerMillisecond = 1 << 12

// issueID returns an id that is later than all before it. The caller must pass it to [idSource.endID].
func (s *idSource) issueID(now time.Time) kv.WriteID {
	s.mu.Lock()
	defer s.mu.Unlock()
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
	if at, ok := slices.BinarySearchFunc(s.open, id, kv.WriteID.Compare); ok {
		s.open = slices.Delete(s.open, at, at+1)
	}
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
