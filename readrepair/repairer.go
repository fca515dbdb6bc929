package readrepair

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

const (
	recheckDelay  = 100 * time.Millisecond // gives writes in flight time to reach all replicas
	queueLen      = 4096
	workers       = 8 // maximum number of keys repaired concurrently
	surveyTimeout = 2 * time.Second
	repairTimeout = 5 * time.Second
)

// Owners reads a key from all of its replicas.
type Owners interface {
	// Survey reads key from its first n replicas. While the cluster rebalances, it does so for both the old
	// and the new ring layout. It omits the replicas that do not reply in time.
	Survey(ctx context.Context, key kv.Key, n int) ([]Reply, error)
	// RoundTripAcross returns the network's round-trip time to the most distant member.
	RoundTripAcross() time.Duration
}

// Peers sends repair requests to other nodes.
type Peers interface {
	// RequestRepair makes the node "to" pull keys from the node "from" and merge them into its own records.
	// It returns, for each key, whether the merged record is durable there (held), and how many more keys
	// that node is willing to accept (room). A busy node returns an error, or a room of 0.
	RequestRepair(ctx context.Context, to, from kv.NodeID, keys []kv.Key, fallback bool) (
		held []bool, room int, pause time.Duration, err error)
}

// Config configures a [Repairer]. All fields except RepairLog are required.
type Config struct {
	Owners    Owners
	Peers     Peers
	Log       *zap.Logger
	RepairLog *repairlog.Log // receives the successful repairs
}

// Repairer repairs keys in the background, shortly after they are passed to [Repairer.Enqueue]. Only one
// goroutine works on a key at a time. A Repairer is safe for concurrent use.
type Repairer struct {
	cfg  Config
	wake chan struct{}

	mu    sync.Mutex
	queue []queuedKey // sorted by due time
	keys  map[kv.Key]*keyState

	dropped, surveys, behind, repaired, failed atomic.Uint64
}

// queuedKey is a key that waits for a repair.
type queuedKey struct {
	key kv.Key
	due time.Time
}

// keyState is the state of a key that is queued, being repaired, or both.
type keyState struct {
	n      int // largest replication factor passed to Enqueue since the key was queued
	queued bool
	busy   bool

	observers observers // of the queued repair
}

// Stats holds the counters of a [Repairer]. All except Waiting are totals since the node started.
type Stats struct {
	Waiting  int    // number of keys waiting for a repair
	Dropped  uint64 // keys dropped because the queue was full
	Surveys  uint64 // keys that were read from all of their replicas
	Behind   uint64 // stale replicas found
	Repaired uint64 // stale replicas that were repaired
	Failed   uint64 // failed repairs, plus keys whose replicas could not be read
}

// New returns a Repairer. It repairs nothing until [Repairer.Run] is called.
func New(cfg Config) *Repairer {
	return &Repairer{cfg: cfg, wake: make(chan struct{}, 1), keys: make(map[kv.Key]*keyState)}
}

// Stats returns a snapshot of the counters.
func (r *Repairer) Stats() Stats {
	r.mu.Lock()
	defer r.mu.Unlock()
	return Stats{
		Waiting: len(r.queue), Dropped: r.dropped.Load(), Surveys: r.surveys.Load(),
		Behind: r.behind.Load(), Repaired: r.repaired.Load(), Failed: r.failed.Load(),
	}
}

// Enqueue schedules a repair of the first n replicas of key, after a read found that they hold different
// versions. The repair appears in the traces of the given recorders. Enqueue does not block.
func (r *Repairer) Enqueue(key kv.Key, n int, recorders ...*trace.Recorder) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.keys[key]
	if s != nil && s.queued {
		s.n, s.observers = max(s.n, n), s.observers.addRecorders(recorders)
		return
	}
	if len(r.queue) >= queueLen {
		r.dropped.Add(1)
		return
	}
	if s == nil {
		s = new(keyState)
		r.keys[key] = s
	}
	s.n, s.queued, s.observers = n, true, s.observers.addRecorders(recorders)
	r.queue = append(r.queue, queuedKey{key: key, due: time.Now().Add(recheckDelay)})
	if len(r.queue) == 1 {
		r.wakeUp()
	}
}

func (r *Repairer) wakeUp() { notify.Set(r.wake) }

// Run repairs queued keys until ctx is canceled. It returns after all repairs in progress have finished.
func (r *Repairer) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	slots := make(chan struct{}, workers)
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.wake:
		case <-timer.C:
		}
		for {
			key, n, wait := r.nextDue(time.Now())
			if n == 0 {
				timer.Reset(wait)
				break
			}
			select {
			case slots <- struct{}{}:
			case <-ctx.Done():
				return
			}
			running.Go(func() {
				r.repairKey(ctx, key, n)
				r.finishKey(key)
				<-slots
			})
		}
	}
}

// idleWait is how long Run sleeps when the queue is empty. Enqueue wakes it earlier.
const idleWait = time.Minute

// nextDue removes and returns the next key that is due. If none is due, n is 0 and wait is the time until the
// next one. A key that is still being repaired is queued again.
func (r *Repairer) nextDue(now time.Time) (key kv.Key, n int, wait time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(r.queue) > 0 {
		first := r.queue[0]
		if first.due.After(now) {
			return kv.Key{}, 0, first.due.Sub(now)
		}
		r.queue = r.queue[1:]
		s := r.keys[first.key]
		if s.busy {
			r.queue = append(r.queue, queuedKey{key: first.key, due: now.Add(recheckDelay)})
			continue
		}
		s.queued, s.busy = false, true
		return first.key, s.n, 0
	}
	return kv.Key{}, 0, idleWait
}

// takeObservers removes and returns the observers of a key whose repair begins.
func (r *Repairer) takeObservers(key kv.Key) (taken observers) {
	r.mu.Lock()
	defer r.mu.Unlock()
	taken, r.keys[key].observers = r.keys[key].observers, nil
	return taken
}

func (r *Repairer) finishKey(key kv.Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if s := r.keys[key]; s.queued {
		s.busy = false
		return
	}
	delete(r.keys, key)
}

// repairKey reads a key from its replicas, and asks each stale replica to pull it.
func (r *Repairer) repairKey(ctx context.Context, key kv.Key, n int) {
	traces := r.takeObservers(key)
	defer traces.release()
	endSurvey := traces.beginEvent("", "compare all replicas")
	replies, err := r.surveyReplicas(ctx, key, n)
	if endSurvey(err); err != nil {
		r.failed.Add(1)
		r.cfg.Log.Debug("read repair failed to read the replicas of a key", zap.Stringer("key", key), zap.Error(err))
		return
	}
	repairs := planRepairs(replies)
	if len(repairs) == 0 {
		traces.beginEvent("", "not needed, because the replicas that replied now agree")(nil)
	}
	for _, p := range repairs {
		r.behind.Add(1)
		began := time.Now()
		endRepair := traces.beginRepair(p)
		err := r.repairReplica(ctx, key, p)
		if endRepair(err); err != nil {
			r.failed.Add(1)
			r.cfg.Log.Debug("failed to repair a stale replica",
				zap.Stringer("key", key), zap.Stringer("node", p.Target), zap.Error(err))
			continue
		}
		r.repaired.Add(1)
		// The clones keep the log from holding on to the request that the key was cut from.
		r.cfg.RepairLog.Add(repairlog.Entry{
			Kind: repairlog.ReadRepair, Sent: 1, Bucket: strings.Clone(key.Bucket), Key: jsontext.Text(strings.Clone(key.Name)),
		}, time.Since(began), p.Target, p.Sources...)
	}
}

// surveyReplicas reads key from n replicas. If a record turns out to have a larger replication factor, it
// reads again from that many.
func (r *Repairer) surveyReplicas(ctx context.Context, key kv.Key, n int) (replies []Reply, err error) {
	r.surveys.Add(1)
	ctx, cancel := context.WithTimeout(ctx, deadline.AddDistance(surveyTimeout, r.cfg.Owners.RoundTripAcross()))
	defer cancel()
	for wide := n; wide > 0; {
		if replies, err = r.cfg.Owners.Survey(ctx, key, wide); err != nil {
			return nil, err
		}
		asked := wide
		wide = 0
		for _, reply := range replies {
			if most := int(reply.Record.NMax); most > max(asked, wide) {
				wide = most
			}
		}
	}
	return replies, nil
}

// repairReplica asks one stale replica to pull key from each of its sources.
func (r *Repairer) repairReplica(ctx context.Context, key kv.Key, p Repair) error {
	// The request takes one round trip, and the pull that it causes takes another.
	ctx, cancel := context.WithTimeout(ctx, deadline.AddDistance(repairTimeout, 2*r.cfg.Owners.RoundTripAcross()))
	defer cancel()
	for _, from := range p.Sources {
		held, _, _, err := r.cfg.Peers.RequestRepair(ctx, p.Target, from, []kv.Key{key}, false)
		if err == nil && (len(held) != 1 || !held[0]) {
			err = errNotStored
		}
		if err != nil {
			return fmt.Errorf("fetch from %v: %w", from, err)
		}
	}
	return nil
}

var errNotStored = errors.New("the node did not store the record")
