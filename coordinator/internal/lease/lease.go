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

// This file serves programs in buckets without homes.
//
// A lease lets one program alone change a key by what it has seen there. An owner grants
// it to one node at a time, and who has it from a quorum runs the program. Two quorums
// share an owner: the next one to have the lease finds there what the last has stored.
//
// That holds as long as the last one stores in time. So its holder counts its time from
// before it asked, and gives up well before the owners do; who counted too late is told
// that the outcome is unknown. An owner that has restarted remembers nothing, and grants
// no lease until all that it may have granted are over.

const (
	// leaseUse is how much of it its holder uses.
	leaseUse = message.LeaseTime / 8 * 7
	// leaseKept is how long a holder hands a lease on to its next program.
	leaseKept = message.LeaseTime / 2

	leasePause = 2 * time.Millisecond // before a lease is asked for again, at first
)

// Lease is what a quorum has granted to this node.
type Lease struct {
	key   kv.Key
	id    uint64
	begun time.Time
	pl    quorum.Plan
}

// TimeLeft is how much time the holder has. It goes by both clocks that there are: the one
// that cannot be set stands still while a machine is suspended.
func (l *Lease) TimeLeft(now time.Time) time.Duration {
	wall := now.Round(0).Sub(l.begun.Round(0))
	return leaseUse - max(now.Sub(l.begun), wall)
}

// ValidUnder reports whether the lease is worth something under a view: the owners of a layout
// that both know must have granted it.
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

// keyQueues has the programs on a key that this node runs take turns. It is safe for
// concurrent use.
type keyQueues struct {
	mu     sync.Mutex
	queues map[kv.Key]*queue
}

// queue is of those who wait for their turn at a key, and of the one whose it is.
type queue struct {
	turn    chan *Lease // has one entry while it is nobody's turn: the lease, if there is one
	waiting int         // with the one whose turn it is; guarded by leases.mu
}

// enter waits for the turn at a key, and returns the lease that the last one has left. With
// an error that is one which nobody is to use any more.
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

// handOver ends a turn, and hands the lease on. It returns the lease if nobody is to use it
// any more.
func (l *keyQueues) handOver(q *queue, key kv.Key, left *Lease) (unused *Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if left != nil && time.Since(left.begun) > leaseKept {
		left, unused = nil, left
	}
	q.turn <- left
	return cmp.Or(l.leave(q, key), unused)
}

// leave returns the lease if nobody is left who waits for it.
func (l *keyQueues) leave(q *queue, key kv.Key) (unused *Lease) {
	if q.waiting--; q.waiting > 0 {
		return nil
	}
	delete(l.queues, key)
	return <-q.turn
}

// WithLease runs fn while this node has the lease of a key, for no longer than that lasts.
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

// acquire asks the owners for the lease of a key until a quorum has granted it.
func (c *Manager) acquire(ctx context.Context, key kv.Key) (*Lease, error) {
	b, err := c.BucketOf(key)
	if err != nil {
		return nil, err
	}
	for pause := leasePause; ; pause = min(2*pause, message.MaxLeasePause) {
		var l *Lease
		// Of the n that a request may choose nothing depends: all must ask the same owners.
		err := c.RunWithPlan(ctx, key, cmp.Or(b.N, c.Defaults.N), func(pl quorum.Plan) (err error) {
			l, err = c.requestOnce(ctx, pl.WithWidths(b.Widths), key)
			return err
		})
		if !errors.Is(err, message.ErrLeased) {
			return l, err
		}
		// Two that ask at once may each have half of the owners: the one that is to wait
		// longer gives way.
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

// requestOnce asks each owner once.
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
			if len(inbox) == 0 { // what came in time counts
				tally.MarkSilent(owners)
			}
		}
	}
	return l, nil
}

// refusalError is why too few owners have granted a lease.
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

// leaseCall bounds a call to an owner about a lease.
const leaseCall = time.Second

func (c *Manager) sendRequest(ctx context.Context, l *Lease, to kv.NodeID, ends bool) error {
	ctx, cancel := context.WithTimeout(ctx, leaseCall)
	defer cancel()
	_, err := fanout.Call(l.pl, func(f message.Fence) (struct{}, error) {
		return struct{}{}, c.Replicas.Lease(ctx, to, message.LeaseRequest{Fence: f, Key: l.key, ID: l.id, Holder: c.holder, Ends: ends})
	})
	return err
}

// release gives a lease back to all who may have granted it. Nobody waits for that: if it
// is lost, the lease ends by itself.
func (c *Manager) release(l *Lease) {
	for _, id := range l.pl.Owners(max(l.pl.N, l.pl.MaxN)) {
		c.Spawn(func() { _ = c.sendRequest(c.Lifetime, l, id, true) })
	}
}

func OutdatedError(pl quorum.Plan, id kv.NodeID) error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied,
		Message: "node " + pl.NodeName(id) + " runs a release that knows no scripts: upgrade it first",
	}
}
