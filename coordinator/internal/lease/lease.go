package lease

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Manager acquires leases for the programs that run on this node. It is safe for concurrent use.
type Manager struct {
	*fanout.Pool

	holder uint64 // identifies this process to the replicas
	leases keyQueues
}

// NewManager returns a manager. holder must be random, so that replicas can tell this process from an earlier one.
func NewManager(pool *fanout.Pool, holder uint64) *Manager {
	return &Manager{Pool: pool, holder: holder}
}

const (
	// leaseUse is how long a holder relies on a lease. The rest is a margin for clock drift.
	leaseUse = message.LeaseTime / 8 * 7
	// leaseKept is the age up to which a holder passes a lease on to its next program.
	leaseKept = message.LeaseTime / 2

	leasePause = 2 * time.Millisecond // the first pause before a refused request is repeated
)

// Lease is the right to run programs on a key, which a quorum has granted to this node.
type Lease struct {
	key   kv.Key
	id    uint64
	begun time.Time
	pl    quorum.Plan
}

// TimeLeft returns how long the holder may still rely on the lease. It checks the wall clock too, because the monotonic
// clock stands still while a machine is suspended.
func (l *Lease) TimeLeft(now time.Time) time.Duration {
	wall := now.Round(0).Sub(l.begun.Round(0))
	return leaseUse - max(now.Sub(l.begun), wall)
}

// ValidUnder reports whether the lease excludes other holders under the view v. That requires a layout that is active
// both in v and in the view under which the lease was granted.
func (l *Lease) ValidUnder(v ring.View) bool {
	for _, a := range l.pl.View.Active() {
		for _, b := range v.Active() {
			if a.Hash() == b.Hash() {
				return true
			}
		}
	}
	return false
}

// keyQueues makes this node's programs on a key run one at a time. It is safe for concurrent use.
type keyQueues struct {
	mu     sync.Mutex
	queues map[kv.Key]*queue
}

// queue holds the programs that run on a key or wait for it.
type queue struct {
	turn    chan *Lease // has one entry while no program runs: the lease, or nil
	waiting int         // includes the running program; guarded by keyQueues.mu
}

// enter waits until the key is free, and returns the lease that the previous program has left, if any. A lease that is
// returned with an error has no user left, and the caller must release it.
func (l *keyQueues) enter(ctx context.Context, key kv.Key) (*queue, *Lease, error) {
	l.mu.Lock()
	q := l.queues[key]
	if q == nil {
		q = &queue{turn: make(chan *Lease, 1)}
		q.turn <- nil
		if l.queues == nil {
			l.queues = make(map[kv.Key]*queue)
		}
		l.queues[key] = q
	}
	full := q.waiting >= fanout.MaxQueue
	if !full {
		q.waiting++
	}
	l.mu.Unlock()
	if full {
		return nil, nil, fanout.ErrQueueFull
	}
	select {
	case left := <-q.turn:
		return q, left, nil
	case <-ctx.Done():
		l.mu.Lock()
		defer l.mu.Unlock()
		return nil, l.leave(q, key), fanout.ErrQueueTimeout
	}
}

// handOver frees the key, and passes the lease to the next program. It returns a lease that the caller must release, or
// nil.
func (l *keyQueues) handOver(q *queue, key kv.Key, left *Lease) (unused *Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if left != nil && time.Since(left.begun) > leaseKept {
		left, unused = nil, left
	}
	q.turn <- left
	return cmp.Or(l.leave(q, key), unused)
}

// leave removes one program from the queue. If that was the last, it returns the lease that was left in the queue.
func (l *keyQueues) leave(q *queue, key kv.Key) (unused *Lease) {
	if q.waiting--; q.waiting > 0 {
		return nil
	}
	delete(l.queues, key)
	return <-q.turn
}

// WithLease runs fn while this node holds the lease of a key. The context of fn ends before the lease does.
func (c *Manager) WithLease(ctx context.Context, key kv.Key, fn func(context.Context, *Lease) error) error {
	q, l, err := c.leases.enter(ctx, key)
	if err != nil {
		if l != nil {
			c.release(l)
		}
		return err
	}
	defer func() {
		if unused := c.leases.handOver(q, key, l); unused != nil {
			c.release(unused)
		}
	}()
	if l == nil || !l.ValidUnder(c.Cluster.View()) {
		if l, err = c.acquire(ctx, key); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, l.TimeLeft(time.Now()))
	defer cancel()
	return fn(ctx, l)
}

// acquire requests the lease of a key until a quorum has granted it.
func (c *Manager) acquire(ctx context.Context, key kv.Key) (*Lease, error) {
	b, err := c.BucketOf(key)
	if err != nil {
		return nil, err
	}
	for pause := leasePause; ; pause = min(2*pause, message.MaxLeasePause) {
		var l *Lease
		// The request's own n is ignored: all nodes must ask the same replicas.
		err := c.RunWithPlan(ctx, key, cmp.Or(b.N, c.Defaults.N), func(pl quorum.Plan) (err error) {
			l, err = c.requestOnce(ctx, pl.WithWidths(b.Widths), key)
			return err
		})
		if !errors.Is(err, message.ErrLeased) {
			return l, err
		}
		// Two concurrent requesters may each get half of the replicas. A random pause lets one of them win.
		if c.Sleep(ctx, pause/2+time.Duration(c.Random()%uint64(pause))) != nil {
			return nil, &kv.Error{
				Code: kv.CodeTimeout, Outcome: kv.NotApplied, RetryAfter: message.LeaseTime,
				Message: "another node runs programs on the key, and did not end in time: nothing was written",
			}
		}
	}
}

type leaseReply struct {
	from kv.NodeID
	err  error
}

// requestOnce sends one lease request to each replica, and waits for a quorum.
func (c *Manager) requestOnce(ctx context.Context, pl quorum.Plan, key kv.Key) (*Lease, error) {
	l := &Lease{key: key, id: max(1, c.Random()), begun: time.Now(), pl: pl}
	owners := pl.Owners(max(pl.N, pl.MaxN))
	inbox := make(chan leaseReply, len(owners))
	for _, id := range owners {
		if pl.IsDown(id) {
			inbox <- leaseReply{id, quorum.ErrTakenDown}
			continue
		}
		if !c.Spawn(func() { inbox <- leaseReply{id, c.sendRequest(ctx, l, id, false)} }) {
			return nil, fanout.ErrShuttingDown
		}
	}
	tally := pl.NewZonelessTally(quorum.Quorum)
	for state := tally.Progress(); state != quorum.Reached; state = tally.Progress() {
		if state == quorum.Lost {
			c.release(l)
			return nil, refusalError(ctx, pl, tally)
		}
		select {
		case a := <-inbox:
			if stale := message.NewerView(pl, a.err); stale != nil {
				c.release(l)
				return nil, stale
			}
			if a.err != nil {
				tally.No(a.from, a.err)
			} else {
				tally.Yes(a.from)
			}
		case <-ctx.Done():
			if len(inbox) == 0 { // replies that arrived in time still count
				tally.MarkSilent(owners)
			}
		}
	}
	return l, nil
}

// refusalError returns the reason why too few replicas have granted a lease.
func refusalError(ctx context.Context, pl quorum.Plan, t *quorum.Tally) error {
	for _, id := range t.Owners() {
		v, _ := t.VoteOf(id)
		if errors.Is(v.Reason, message.ErrLeased) {
			return message.ErrLeased
		}
		if errors.Is(v.Reason, message.ErrOutdated) {
			return OutdatedError(pl, id)
		}
	}
	e := pl.ShortfallError(message.ShortfallCode(ctx), t)
	e.Outcome, e.W, e.Acked = kv.NotApplied, t.Need(), nil
	e.Message = "too few owners of the key can be reached, nothing was written: " + pl.DescribeTally(t)
	return e
}

// leaseCall is the timeout of one lease request.
const leaseCall = time.Second

func (c *Manager) sendRequest(ctx context.Context, l *Lease, to kv.NodeID, ends bool) error {
	ctx, cancel := context.WithTimeout(ctx, leaseCall)
	defer cancel()
	_, err := fanout.Call(l.pl, func(f message.Fence) (struct{}, error) {
		return struct{}{}, c.Replicas.Lease(ctx, to, message.LeaseRequest{Fence: f, Key: l.key, ID: l.id, Holder: c.holder, Ends: ends})
	})
	return err
}

// release returns a lease to all replicas that may have granted it. It does not wait: if a message is lost, the lease
// expires.
func (c *Manager) release(l *Lease) {
	for _, id := range l.pl.Owners(max(l.pl.N, l.pl.MaxN)) {
		c.Spawn(func() { _ = c.sendRequest(c.Lifetime, l, id, true) })
	}
}

// OutdatedError returns the error for a replica whose release cannot run programs.
func OutdatedError(pl quorum.Plan, id kv.NodeID) error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied,
		Message: "node " + pl.NodeName(id) + " runs a release that knows no scripts: upgrade it first",
	}
}
