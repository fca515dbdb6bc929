package home

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// A returning home that lacks more items than [homeRequest.copyRecent] can find would compare the whole collection while
// requests wait. Instead it steps aside: it leaves the partition to the next replica until repairs have delivered the items.
// Only the first replica does so, and only if the others form a quorum, so one of them can serve.

const (
	lagCheckInterval = 250 * time.Millisecond
	// maxLagStall is how long a home stays aside while its lag does not shrink. It then copies the items itself.
	maxLagStall = 10 * time.Second
	// stalledLagPause is how long the home then does not step aside again, so that its copy can start.
	stalledLagPause = time.Minute
)

// laggingPartitions holds the partitions in which this node has stepped aside. The zero value is ready, and safe for concurrent use.
type laggingPartitions struct {
	mu     sync.Mutex
	states map[ring.Partition]lagState
}

type lagState struct {
	isAside   bool
	notBefore time.Time // the earliest time to step aside again
}

func (l *laggingPartitions) isAside(p ring.Partition) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.states[p].isAside
}

// tryBegin steps aside, unless the node has done so already or must pause. If it returns true, the caller must call endWait.
func (l *laggingPartitions) tryBegin(p ring.Partition) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if s := l.states[p]; s.isAside || time.Now().Before(s.notBefore) {
		return false
	}
	if l.states == nil {
		l.states = make(map[ring.Partition]lagState)
	}
	l.states[p] = lagState{isAside: true}
	return true
}

func (l *laggingPartitions) endWait(p ring.Partition, pause time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.states[p] = lagState{notBefore: time.Now().Add(pause)}
}

// stepAside ends this node's term if it lags far behind on the request's key, and reports whether it did.
// found has a quorum's counts of the key's items.
func (hr *homeRequest) stepAside(ctx context.Context, found *read.Result) bool {
	sq, p := hr.sq, hr.pl.Partition
	if most, _ := countMissingItems(found, sq.pool.Self); most <= message.MaxItems || sq.pool.OrderHomes(hr.pl)[0] != sq.pool.Self {
		return false
	}
	observer := &homeRequest{sq: sq, pl: hr.pl, key: hr.key} // without an epoch, its reads depose no home
	lag := observer.measureLag(ctx)
	if lag == 0 {
		return false
	}
	wait := func() { sq.homes.lagging.endWait(p, observer.awaitRepairs(sq.pool.Lifetime, lag)) }
	if sq.homes.lagging.tryBegin(p) && !sq.pool.Spawn(wait) {
		sq.homes.lagging.endWait(p, 0)
	}
	if !sq.homes.lagging.isAside(p) {
		return false
	}
	sq.homes.endTerm(p, hr.epoch)
	return true
}

// awaitRepairs returns when the lag is gone or has stopped shrinking. The result is how long the node must not step aside again.
func (hr *homeRequest) awaitRepairs(ctx context.Context, lag uint64) (pause time.Duration) {
	for shrunk := time.Now(); lag > 0 && hr.sq.pool.Sleep(ctx, lagCheckInterval) == nil; {
		if current := hr.measureLag(ctx); current < lag {
			lag, shrunk = current, time.Now()
		} else if time.Since(shrunk) > maxLagStall {
			return stalledLagPause
		}
	}
	return 0
}

// measureLag returns by how many items of the key a quorum of other replicas is ahead of this node, or 0 if no such quorum replies.
func (hr *homeRequest) measureLag(ctx context.Context) uint64 {
	ctx, cancel := hr.sq.pool.WithTimeout(ctx, hr.sq.pool.Defaults.Timeout)
	defer cancel()
	found, err := hr.countOnAllReplicas(ctx, message.ItemKinds, time.Second)
	if err != nil {
		return 0
	}
	_, onQuorum := countMissingItems(&found, hr.sq.pool.Self)
	return onQuorum
}

// countMissingItems compares the numbers of item records in the replies with that of node id. It returns the largest lead of any
// replica, and the lead that a whole quorum has.
func countMissingItems(f *read.Result, id kv.NodeID) (most, onQuorum uint64) {
	at := slices.IndexFunc(f.Replies, func(r read.Reply) bool { return r.From == id })
	if at < 0 {
		return 0, 0
	}
	own, isKnown := countItemRecords(&f.Replies[at])
	for i := range f.Replies {
		records, _ := countItemRecords(&f.Replies[i])
		if !isKnown || records <= own {
			continue
		}
		t := f.Plan.NewTally(quorum.Quorum)
		for j := range f.Replies {
			if other, _ := countItemRecords(&f.Replies[j]); other >= records {
				t.Yes(f.Replies[j].From)
			}
		}
		if most = max(most, records-own); t.Progress() == quorum.Reached {
			onQuorum = max(onQuorum, records-own)
		}
	}
	return most, onQuorum
}

func countItemRecords(r *read.Reply) (records uint64, isKnown bool) {
	if r.Err != nil || !r.InSync || r.ItemResult == nil {
		return 0, false
	}
	for _, count := range r.ItemResult.Counts {
		if !count.Known {
			return 0, false
		}
		records += count.Records
	}
	return records, true
}
