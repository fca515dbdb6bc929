package pubsub

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

const (
	// PromiseLifetime is how long a publishing node relies on a promise, counted from when it asked for it. A longer
	// time would save calls, but a subscription has to wait this long for a node that has just failed.
	PromiseLifetime = 2 * time.Second
	// bindingTime is how long a promise binds the node that made it. The margin allows for clocks that run at different rates.
	bindingTime = PromiseLifetime + PromiseLifetime/10
)

// Subscriptions counts the subscriptions of this node's clients, and remembers what it has promised other nodes about
// them. A pattern counts as a subscription to every channel. The zero value is ready, and safe for concurrent use.
type Subscriptions struct {
	mu       sync.Mutex
	bySlot   [slots]int32
	channels Filter // the slots whose count is not zero
	patterns int
	promises map[kv.NodeID]*promise // Promise replaces an entry, so that a revocation can tell whether it is still the latest
}

// promise says that a node has subscribers only for the wanted channels, until the given time.
type promise struct {
	wanted Filter
	until  time.Time
}

// Promise returns the channels that may have subscribers, and promises a node that it may skip all others.
func (s *Subscriptions) Promise(to kv.NodeID) Filter {
	s.mu.Lock()
	defer s.mu.Unlock()
	wanted, now := s.channels, time.Now()
	if s.patterns > 0 {
		wanted.addEveryChannel()
	}
	next := &promise{wanted: wanted, until: now.Add(bindingTime)}
	if earlier := s.promises[to]; earlier != nil && earlier.until.After(now) { // the node may still rely on that one
		for i := range next.wanted {
			next.wanted[i] &= earlier.wanted[i]
		}
	}
	if s.promises == nil {
		s.promises = make(map[kv.NodeID]*promise)
	}
	s.promises[to] = next
	return wanted
}

// Add counts one subscription for each name, and returns once no other node skips those channels. That takes little
// more than [PromiseLifetime] at most. The function revoke must make a node call [Routes.Revoke], and is called concurrently.
func (s *Subscriptions) Add(ctx context.Context, names [][]byte, arePatterns bool, revoke func(context.Context, kv.NodeID) error) {
	added, broken := s.countAdded(names, arePatterns)
	var calls sync.WaitGroup
	for holder, p := range broken {
		calls.Go(func() {
			ctx, cancel := context.WithDeadline(context.WithoutCancel(ctx), p.until)
			defer cancel()
			if revoke(ctx, holder) != nil {
				<-ctx.Done()
			}
			s.noteRevoked(holder, p, &added)
		})
	}
	calls.Wait()
}

// countAdded counts new subscriptions. It returns their channels, and the promises that they break.
func (s *Subscriptions) countAdded(names [][]byte, arePatterns bool) (added Filter, broken map[kv.NodeID]*promise) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if arePatterns {
		s.patterns += len(names)
		added.addEveryChannel()
	} else {
		for _, name := range names {
			s.bySlot[slotOf(name)]++
			s.channels.Add(name)
			added.Add(name)
		}
	}
	now := time.Now()
	maps.DeleteFunc(s.promises, func(_ kv.NodeID, p *promise) bool { return !p.until.After(now) })
	broken = maps.Clone(s.promises)
	maps.DeleteFunc(broken, func(_ kv.NodeID, p *promise) bool { return p.wanted.contains(&added) })
	return added, broken
}

// noteRevoked records that a node no longer relies on a promise. Any later promise already includes the added channels.
func (s *Subscriptions) noteRevoked(holder kv.NodeID, revoked *promise, added *Filter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if latest := s.promises[holder]; latest == revoked {
		delete(s.promises, holder)
	} else if latest != nil {
		for i := range added {
			latest.wanted[i] |= added[i]
		}
	}
}

// Remove ends one subscription for which [Subscriptions.Add] has returned.
func (s *Subscriptions) Remove(name string, isPattern bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if isPattern {
		s.patterns--
		return
	}
	slot := slotOf([]byte(name))
	if s.bySlot[slot]--; s.bySlot[slot] == 0 {
		s.channels[slot/64] &^= 1 << (slot % 64)
	}
}
