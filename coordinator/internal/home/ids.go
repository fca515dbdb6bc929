package home

import (
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// idSource gives requests their ids, by which an owner knows one that comes again. It also tells which
// have ended: answers to them need not be kept. It is safe for concurrent use.
type idSource struct {
	maker uint64 // ends all ids of this run of the node: random

	mu   sync.Mutex
	last uint64
	open []kv.WriteID // sorted
}

// idsPerMillisecond is how many ids a millisecond has, by the form of a UUID.
const idsPerMillisecond = 1 << 12

// next returns an id, later than all before it. The caller ends it.
func (i *idSource) next(now time.Time) kv.WriteID {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.last = max(i.last+1, uint64(max(0, now.UnixMilli()))*idsPerMillisecond)
	id := i.build(i.last)
	i.open = append(i.open, id)
	return id
}

func (i *idSource) build(n uint64) kv.WriteID {
	parts := [...]uint64{n % idsPerMillisecond, i.maker}
	return kv.NewWriteID(time.UnixMilli(int64(n/idsPerMillisecond)), func() (part uint64) {
		part, parts[0] = parts[0], parts[1]
		return part
	})
}

// end says that nobody waits for the request with an id any more. An attempt may still be on its way: records
// refuse it by [kv.Home.Dropped].
func (i *idSource) end(id kv.WriteID) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if at, ok := slices.BinarySearchFunc(i.open, id, kv.WriteID.Compare); ok {
		i.open = slices.Delete(i.open, at, at+1)
	}
}

// oldestOpen returns an id: the requests of this run of the node with earlier ids have ended.
func (i *idSource) oldestOpen() kv.WriteID {
	i.mu.Lock()
	defer i.mu.Unlock()
	if len(i.open) > 0 {
		return i.open[0]
	}
	return i.build(i.last + 1)
}

// senders remembers when this node last had a program of each maker of ids. It goes by no other node's clock. The zero
// senders is ready, and safe for concurrent use.
type senders struct {
	mu    sync.Mutex
	heard map[uint64]time.Time
}

// maxSenders is far above the runs of nodes whose answers records keep. To forget them all only delays [senders.silentFor].
const maxSenders = 1024

func (s *senders) noteRequest(id kv.WriteID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.noteLocked(id)
}

// noteLocked is called with mu held.
func (s *senders) noteLocked(id kv.WriteID) {
	if s.heard == nil || len(s.heard) >= maxSenders {
		s.heard = make(map[uint64]time.Time)
	}
	s.heard[id.Maker()] = time.Now()
}

// silentFor returns how long the maker of an id has sent nothing, counted at most from the first call.
func (s *senders) silentFor(id kv.WriteID) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at, ok := s.heard[id.Maker()]; ok {
		return time.Since(at)
	}
	s.noteLocked(id)
	return 0
}
