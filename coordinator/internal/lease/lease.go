package lease

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/keytable"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Manager acquires leases on keys for the procedures (scripts or commands) that run on this node. It is safe
// for concurrent use.
type Manager struct {
	pool *fanout.Pool

	holder uint64        // identifies this process to the replicas
	count  atomic.Uint64 // how many leases this process has requested
	queues keyQueues
}

// NewManager returns a manager. holder must be random, so that replicas can tell this process from an earlier one.
func NewManager(pool *fanout.Pool, holder uint64) *Manager {
	return &Manager{pool: pool, holder: holder}
}

const (
	// usableTime is how long a holder relies on a lease. The rest of the lease time is a margin for clock
	// drift.
	usableTime = message.LeaseTime / 8 * 7
	// maxReuseAge limits the reuse of leases. When a script finishes, the next script that waits for the same
	// key inherits its lease, unless the lease is older than this.
	maxReuseAge = message.LeaseTime / 2
	// renewalMargin is how much later than expected the replies to a renewal may arrive.
	renewalMargin = message.LeaseTime / 4

	firstPause = 2 * time.Millisecond // first pause before a refused lease request is repeated
)

// Lease is the exclusive right to run procedures (scripts or commands) on a key, which a quorum has granted
// to this node.
type Lease struct {
	key       kv.Key
	id        uint64
	requested time.Time
	pl        quorum.Plan
	renewed   atomic.Pointer[time.Time] // when the latest successful renewal was requested, or nil
}

// TimeLeft returns how long the holder may still rely on the lease. It checks the wall clock too, because the monotonic
// clock stands still while a machine is suspended.
func (l *Lease) TimeLeft(now time.Time) time.Duration {
	since := *cmp.Or(l.renewed.Load(), &l.requested)
	wall := now.Round(0).Sub(since.Round(0))
	return usableTime - max(now.Sub(since), wall)
}

// ValidUnder reports whether the lease still excludes other holders under the cluster view v. It does if v
// shares an active ring layout with the view under which the lease was granted, because their quorums then
// overlap.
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

// keyQueues makes this node's procedures (scripts or commands) on a key run one at a time. It is safe for
// concurrent use.
type keyQueues struct {
	keytable.Table[kv.Key, chan *Lease]
}

// queue serializes the scripts and commands that use one key on this node. Its channel acts as a mutex:
// receive to lock, send to unlock. The value sent is a lease that the next holder can reuse, or nil.
type queue = keytable.Entry[chan *Lease]

func newUnlockedKey() chan *Lease {
	free := make(chan *Lease, 1)
	free <- nil
	return free
}

// lockKey waits until no other request on this node holds the key. It returns the previous holder's lease for
// reuse, or nil. If lockKey returns both a lease and an error, nobody needs that lease, and the caller must
// release it.
func (qs *keyQueues) lockKey(ctx context.Context, key kv.Key) (*queue, *Lease, error) {
	q := qs.Join(key, fanout.MaxQueue, newUnlockedKey)
	if q == nil {
		return nil, nil, fanout.ErrQueueFull
	}
	select {
	case previous := <-q.Value:
		return q, previous, nil
	case <-ctx.Done():
		return nil, qs.leaveQueue(q, key), fanout.ErrQueueTimeout
	}
}

// unlockKey frees the key, and passes the lease to the next waiting request. If the lease is too old or no
// request waits, it returns the lease, which the caller must release.
func (qs *keyQueues) unlockKey(q *queue, key kv.Key, previous *Lease) (unused *Lease) {
	if previous != nil && time.Since(previous.requested) > maxReuseAge {
		previous, unused = nil, previous
	}
	q.Value <- previous
	return cmp.Or(qs.leaveQueue(q, key), unused)
}

// leaveQueue removes one request from the key's queue. If the queue is then empty, it returns any lease that
// was kept for reuse, so that the caller can release it.
func (qs *keyQueues) leaveQueue(q *queue, key kv.Key) (unused *Lease) {
	if qs.Leave(key, q) {
		return <-q.Value
	}
	return nil
}

// WithLease runs fn while this node holds the lease of a key. The context of fn ends before the lease does.
func (m *Manager) WithLease(ctx context.Context, key kv.Key, fn func(context.Context, *Lease) error) error {
	rec, begun := trace.From(ctx), time.Now()
	q, l, err := m.queues.lockKey(ctx, key)
	rec.EndWait(trace.StageKey, 0, begun)
	if err != nil {
		if l != nil {
			m.releaseLease(l)
		}
		return err
	}
	defer func() {
		if unused := m.queues.unlockKey(q, key, l); unused != nil {
			m.releaseLease(unused)
		}
	}()
	if l == nil || !l.ValidUnder(m.pool.Cluster.View()) {
		begun = time.Now()
		l, err = m.acquireLease(ctx, key)
		if rec.EndWait(trace.StageLease, 0, begun); err != nil {
			return err
		}
	}
	return m.runWhileHeld(ctx, l, fn)
}

// runWhileHeld gives fn the rest of the lease. If replicas are distant, it adds some round trips, and renews the lease for them.
// A longer lease would not do, because a restarted replica must outwait all leases without knowing their lengths.
func (m *Manager) runWhileHeld(ctx context.Context, l *Lease, fn func(context.Context, *Lease) error) error {
	roundTrip := m.pool.LongestRoundTrip(l.pl)
	if !deadline.IsDistant(roundTrip) {
		roundTrip = 0
	}
	ctx, cancel := context.WithTimeout(ctx, deadline.AddDistance(l.TimeLeft(time.Now()), roundTrip))
	var renewer sync.WaitGroup
	defer renewer.Wait()
	defer cancel()
	if roundTrip > 0 {
		renewer.Go(func() {
			defer cancel()
			m.renewUntilLost(ctx, l, roundTrip)
		})
	}
	return fn(ctx, l)
}

// renewUntilLost returns when ctx is done, or when the holder may no longer rely on the lease. A renewal counts only if a quorum
// has granted it before that, so no other node can have held the lease in between.
func (m *Manager) renewUntilLost(ctx context.Context, l *Lease, roundTrip time.Duration) {
	for deadline.Sleep(ctx, l.TimeLeft(time.Now())-renewalMargin-roundTrip) == nil {
		begun := time.Now()
		renewal, cancel := context.WithTimeout(ctx, l.TimeLeft(begun))
		err := m.collectGrants(renewal, l)
		cancel()
		if left := l.TimeLeft(time.Now()); err != nil || left <= 0 {
			_ = deadline.Sleep(ctx, left) // either outcome ends the procedure
			return
		}
		l.renewed.Store(&begun)
	}
}

// acquireLease requests the lease of a key until a quorum has granted it.
func (m *Manager) acquireLease(ctx context.Context, key kv.Key) (*Lease, error) {
	b, err := m.pool.BucketOf(key)
	if err != nil {
		return nil, err
	}
	for pause := firstPause; ; pause = min(2*pause, message.MaxLeasePause) {
		var l *Lease
		// The request's own n is ignored: all nodes must request the lease from the same replicas.
		err := m.pool.RunWithPlan(ctx, key, m.pool.ResolveN(key.Bucket, &b, message.Options{}), func(pl quorum.Plan) (err error) {
			l, err = m.requestOnce(ctx, pl, key)
			return err
		})
		if !errors.Is(err, message.ErrLeased) {
			return l, err
		}
		// Two concurrent requesters may each get half of the replicas. A random pause lets one of them win.
		if m.pool.Sleep(ctx, pause/2+time.Duration(m.pool.Random()%uint64(pause))) != nil {
			return nil, &kv.Error{
				Code: kv.CodeTimeout, Outcome: kv.NotApplied, RetryAfter: message.LeaseTime,
				Message: "timed out waiting for a script or command on another node to release the key: nothing was written",
			}
		}
	}
}

type leaseReply struct {
	from kv.NodeID
	err  error
}

// requestOnce makes one attempt to acquire a new lease.
func (m *Manager) requestOnce(ctx context.Context, pl quorum.Plan, key kv.Key) (*Lease, error) {
	l := &Lease{key: key, id: m.newID(), requested: time.Now(), pl: pl}
	if err := m.collectGrants(ctx, l); err != nil {
		m.releaseLease(l)
		return nil, err
	}
	return l, nil
}

// newID returns a lease ID that exceeds all earlier ones of this process. The IDs begin at a random number, so that they differ
// from those of other processes.
func (m *Manager) newID() uint64 { return m.holder/2 + m.count.Add(1) }

// collectGrants sends one lease request to each replica, and waits for a quorum.
func (m *Manager) collectGrants(ctx context.Context, l *Lease) error {
	pl := l.pl
	owners := pl.Owners(max(pl.N, pl.MaxN))
	inbox := make(chan leaseReply, len(owners))
	for _, id := range owners {
		if pl.IsMarkedDown(id) {
			inbox <- leaseReply{id, quorum.ErrTakenDown}
			continue
		}
		if !m.pool.Spawn(func() { inbox <- leaseReply{id, m.sendRequest(ctx, l, id, false)} }) {
			return fanout.ErrShuttingDown
		}
	}
	tally := pl.NewZonelessTally(quorum.Quorum)
	for state := tally.Progress(); state != quorum.Reached; state = tally.Progress() {
		if state == quorum.Lost {
			return refusalError(ctx, pl, tally)
		}
		select {
		case a := <-inbox:
			if stale := message.NewerView(pl, a.err); stale != nil {
				return stale
			}
			if a.err != nil {
				tally.No(a.from, a.err)
			} else {
				tally.Yes(a.from)
			}
		case <-ctx.Done():
			if len(inbox) == 0 { // count the replies already received before giving up on the other replicas
				tally.MarkSilent(owners)
			}
		}
	}
	return nil
}

// refusalError returns the reason why too few replicas have granted a lease.
func refusalError(ctx context.Context, pl quorum.Plan, t *quorum.Tally) error {
	for _, id := range t.Owners() {
		v, _ := t.VoteOf(id)
		if errors.Is(v.Reason, message.ErrLeased) {
			return message.ErrLeased
		}
	}
	e := pl.ShortfallError(message.ShortfallCode(ctx), t)
	e.Outcome, e.W, e.Acked = kv.NotApplied, t.Need(), nil
	e.Message = "too few replicas of the key are reachable, nothing was written: " + pl.DescribeTally(t)
	return e
}

// callTimeout is the timeout of one lease request.
const callTimeout = time.Second

func (m *Manager) sendRequest(ctx context.Context, l *Lease, to kv.NodeID, release bool) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout+m.pool.RoundTrip(to))
	defer cancel()
	_, err := fanout.Call(l.pl, func(f message.Fence) (struct{}, error) {
		req := message.LeaseRequest{Fence: f, Key: l.key, ID: l.id, Holder: m.holder, Release: release}
		return struct{}{}, m.pool.Replicas.Lease(ctx, to, req)
	})
	return err
}

// releaseLease returns a lease to all replicas that may have granted it. It does not wait: if a message is lost, the lease
// expires.
func (m *Manager) releaseLease(l *Lease) {
	for _, id := range l.pl.Owners(max(l.pl.N, l.pl.MaxN)) {
		m.pool.Spawn(func() { _ = m.sendRequest(m.pool.Lifetime, l, id, true) })
	}
}
