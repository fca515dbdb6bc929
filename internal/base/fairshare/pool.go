package fairshare

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// A Pool counts how much of one resource each holder has, and evicts the holders of the largest user when the resource runs short.
// Until then it only updates two atomic counters.
//
// A request does not wait for the evicted holders to release their amounts. The total can therefore briefly reach about twice the limit.
//
// The zero value is ready, and safe for concurrent use. Callers pass the limit, because it can depend on the purpose.
type Pool struct {
	// Protected is the amount up to which a user is never evicted. It must not change once the pool is in use.
	Protected int

	used atomic.Int64

	mu        sync.Mutex
	shares    []*Share
	evictedAt map[User]time.Time
}

// A Share is the amount that one holder, such as a connection, has in a [Pool]. Its user is initially [Everyone].
type Share struct {
	user atomic.Uint64
	held atomic.Int64

	// These fields are guarded by Pool.mu.
	evict     func()
	index     int // in Pool.shares
	isEvicted bool
}

// SetUser attributes the share, with all that it holds, to a user.
func (s *Share) SetUser(u User) { s.user.Store(uint64(u)) }

// User returns the user to which the share is attributed.
func (s *Share) User() User { return User(s.user.Load()) }

// After an eviction, the largest user must leave an eighth of the pool free for restraintTime. Otherwise it would take everything
// again, be evicted again, and never finish a large download.
const (
	headroomDivisor = 8
	restraintTime   = time.Minute
)

// Join makes a share count toward its user until [Pool.Leave]. evict must make the holder leave soon, without waiting for that.
// It is called at most once, by a caller of [Pool.Acquire].
func (p *Pool) Join(s *Share, evict func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s.evict, s.index = evict, len(p.shares)
	p.shares = append(p.shares, s)
}

// Leave removes a share that has joined, and releases what it still holds.
func (p *Pool) Leave(s *Share) {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.shares) - 1
	p.shares[s.index], p.shares[last].index = p.shares[last], s.index
	p.shares = slices.Delete(p.shares, last, last+1)
	p.used.Add(-s.held.Swap(0))
}

// Used returns the amount that all shares hold.
func (p *Pool) Used() int { return int(p.used.Load()) }

// Add adds n to a share regardless of any limit.
func (p *Pool) Add(s *Share, n int) {
	if n != 0 {
		s.held.Add(int64(n))
		p.used.Add(int64(n))
	}
}

// Release takes n from a share.
func (p *Pool) Release(s *Share, n int) { p.Add(s, -n) }

// AcquireIfFree adds n to a share if the pool stays within the limit, and reports whether it did. It evicts nobody.
func (p *Pool) AcquireIfFree(s *Share, n, limit int) bool {
	for used := p.used.Load(); used+int64(n) <= int64(limit); used = p.used.Load() {
		if p.used.CompareAndSwap(used, used+int64(n)) {
			s.held.Add(int64(n))
			return true
		}
	}
	return false
}

// Acquire adds n to a share, and reports whether it did. It evicts shares of larger users if that is necessary and sufficient.
func (p *Pool) Acquire(s *Share, n, limit int) bool {
	if n == 0 || p.AcquireIfFree(s, n, limit-limit/headroomDivisor) {
		return true
	}
	victims, ok := p.acquireScarce(s, n, limit)
	for _, v := range victims {
		v.evict()
	}
	return ok
}

// acquireScarce is [Pool.Acquire] for a pool that is nearly full. The caller must evict the victims.
func (p *Pool) acquireScarce(s *Share, n, limit int) (victims []*Share, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	user, now := s.User(), time.Now()
	isRestrained := now.Sub(p.evictedAt[user]) < restraintTime
	if !isRestrained && p.AcquireIfFree(s, n, limit) {
		return nil, true
	}
	totals, leaving := p.sumByUser()
	if s.isEvicted || leaving > limit || (isRestrained && findLargestUser(totals) == user) {
		return nil, false
	}
	if victims, ok = p.chooseVictims(totals, totals[user]+n, p.Used()-leaving+n-limit); !ok {
		return nil, false
	}
	for _, v := range victims {
		p.markEvicted(v, now)
	}
	p.Add(s, n)
	return victims, true
}

// sumByUser returns the amount of each user, and separately the amount that evicted holders are about to release.
func (p *Pool) sumByUser() (totals map[User]int, leaving int) {
	totals = make(map[User]int)
	for _, s := range p.shares {
		if held := int(s.held.Load()); s.isEvicted {
			leaving += held
		} else if held > 0 {
			totals[s.User()] += held
		}
	}
	return totals, leaving
}

// findLargestUser returns [Everyone] only if no other user holds anything.
func findLargestUser(totals map[User]int) (largest User) {
	most := 0
	for u, total := range totals {
		if u != Everyone && total > most {
			largest, most = u, total
		}
	}
	return largest
}

// chooseVictims selects shares that free the missing amount, for a user whose total would be wanted. It modifies totals.
func (p *Pool) chooseVictims(totals map[User]int, wanted, missing int) (victims []*Share, ok bool) {
	chosen := make(map[*Share]bool)
	for missing > 0 {
		user := findLargestUser(totals)
		if user == Everyone || !Outweighs(totals[user], wanted, p.Protected) {
			return nil, false
		}
		victim, held := p.findLargestShare(user, chosen)
		if victim == nil { // the user has released the rest since it was counted
			held = totals[user]
		} else {
			victims, chosen[victim] = append(victims, victim), true
		}
		totals[user] -= held
		missing -= held
	}
	return victims, true
}

// findLargestShare prefers the shares that joined late, whose holders have the least progress to lose.
func (p *Pool) findLargestShare(user User, except map[*Share]bool) (largest *Share, most int) {
	for _, s := range slices.Backward(p.shares) {
		if held := int(s.held.Load()); held > most && s.User() == user && !s.isEvicted && !except[s] {
			largest, most = s, held
		}
	}
	return largest, most
}

func (p *Pool) markEvicted(s *Share, now time.Time) {
	if p.evictedAt == nil {
		p.evictedAt = make(map[User]time.Time)
	}
	maps.DeleteFunc(p.evictedAt, func(_ User, at time.Time) bool { return now.Sub(at) >= restraintTime })
	s.isEvicted, p.evictedAt[s.User()] = true, now
}
