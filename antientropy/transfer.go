package antientropy

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
)

// Pacing. Who is asked too much says so; who asks waits, longer each time, and
// in the end puts the exchange off.
const (
	firstPause            = 50 * time.Millisecond
	maxPause              = 2 * time.Second
	maxBusyReplies        = 8  // refusals in a row
	transferTimeoutFactor = 6  // of [Config.Timeout] has a call that moves records
	maxYieldPauses        = 20 // of firstPause, before one call is made in spite of pressure
	firstPushKeys         = 64 // keys, before the peer said how many it would take
)

// errBusy ends an exchange with a peer that takes nothing for a long time.
var errBusy = errors.New("the peer is busy")

// repairBothWays makes both nodes hold what either has of the keys.
func (e *exchange) repairBothWays(ctx context.Context, list []keyDiff) error {
	e.stats.differ += uint64(len(list))
	if err := e.pullRecords(ctx, list, func(d keyDiff) bool { return d.remoteDigest != 0 && !d.peerIsBehind() }); err != nil {
		return err
	}
	if err := e.refreshLocal(list); err != nil {
		return err
	}
	if err := e.pushRecords(ctx, list); err != nil {
		return err
	}
	e.recordResults(list)
	return nil
}

// repairLocal makes this node hold what the peer has of the keys.
func (e *exchange) repairLocal(ctx context.Context, list []keyDiff) error {
	list = slices.DeleteFunc(list, func(d keyDiff) bool { return d.remoteDigest == 0 })
	e.stats.differ += uint64(len(list))
	if err := e.pullRecords(ctx, list, func(keyDiff) bool { return true }); err != nil {
		return err
	}
	for i := range list {
		list[i].pushed = true // not asked for
	}
	e.recordResults(list)
	return nil
}

// recordResults counts the keys that are the same on both sides now.
func (e *exchange) recordResults(list []keyDiff) {
	for _, d := range list {
		if d.pulled && d.pushed {
			e.stats.repaired++
			e.noteResult(d.at.part.Partition, resultRepaired)
		} else {
			e.noteResult(d.at.part.Partition, resultUnfinished)
		}
	}
}

// pullRecords takes what the peer has of the keys of which want holds.
func (e *exchange) pullRecords(ctx context.Context, list []keyDiff, want func(keyDiff) bool) error {
	for i := range list {
		list[i].pulled = !want(list[i])
	}
	wanted := selectDiffs(list, want)
	for group := range slices.Chunk(wanted, pullKeys) {
		keys := keysOf(group)
		err := e.retryWhileBusy(ctx, transferTimeoutFactor*e.Timeout, func(ctx context.Context) error {
			held, err := e.Mover.Pull(ctx, e.peer, keys, false)
			for i, ok := range held[:min(len(held), len(group))] {
				group[i].pulled = ok
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// refreshLocal looks up what this node holds by now. If it is what the peer said
// that it holds, the peer lacks nothing.
func (e *exchange) refreshLocal(list []keyDiff) error {
	for len(list) > 0 {
		n, again := batchForLookup(list), e.refreshByLookup
		if n == 0 {
			n, again = batchForScan(list), e.refreshByScan
		}
		if err := again(list[:n]); err != nil {
			return err
		}
		list = list[n:]
	}
	return nil
}

// refreshByLookup refreshes one discord after the other.
func (e *exchange) refreshByLookup(list []keyDiff) error {
	for i, d := range list {
		r, digest, err := e.Node.Lookup(d.at.part.Partition, d.key)
		if errors.Is(err, kv.ErrDamaged) {
			e.Suspect(d.at.part.Partition, d.at.part.Leaf)
			r, err = kv.Record{}, nil
		}
		if err != nil {
			return err
		}
		list[i] = d.withLocalRecord(r, digest)
	}
	return nil
}

// refreshByScan refreshes all discords of some places.
func (e *exchange) refreshByScan(list []keyDiff) error {
	places := rangesOf(list)
	own, err := e.localEntries(places)
	if err != nil {
		return err
	}
	now := make(map[kv.Key]Entry)
	for _, entry := range slices.Concat(own...) {
		now[entry.Key] = entry
	}
	for i := range list {
		d := &list[i]
		d.localDigest, d.localClock = now[d.key].Digest, now[d.key].Clock
		d.pushed = d.localDigest == d.remoteDigest
	}
	return nil
}

// pushRecords has the peer pull what it lacks, as fast as it says that it can.
func (e *exchange) pushRecords(ctx context.Context, list []keyDiff) error {
	wanted := selectDiffs(list, func(d keyDiff) bool { return !d.pushed && d.localDigest != 0 })
	size, refusals := firstPushKeys, 0
	for len(wanted) > 0 {
		group := wanted[:min(size, len(wanted))]
		var held []bool
		var room int
		var pause time.Duration
		err := e.retryWhileBusy(ctx, transferTimeoutFactor*e.Timeout, func(ctx context.Context) (err error) {
			held, room, pause, err = e.Mover.Nudge(ctx, e.peer, e.Self, keysOf(group), false)
			return err
		})
		if err != nil {
			return err
		}
		for i, ok := range held[:min(len(held), len(group))] {
			group[i].pushed = ok
		}
		if room > 0 {
			size, refusals, wanted = min(room, pullKeys), 0, wanted[len(group):]
			continue
		}
		before := len(wanted)
		wanted = slices.DeleteFunc(wanted, func(d *keyDiff) bool { return d.pushed })
		if len(wanted) < before {
			refusals = 0
		}
		if refusals++; refusals == maxBusyReplies {
			return errBusy
		}
		if err := deadline.Sleep(ctx, backoffDelay(refusals, pause)); err != nil {
			return err
		}
	}
	return nil
}

// selectDiffs returns pointers to the discords of which want holds.
func selectDiffs(list []keyDiff, want func(keyDiff) bool) []*keyDiff {
	var out []*keyDiff
	for i := range list {
		if want(list[i]) {
			out = append(out, &list[i])
		}
	}
	return out
}

func keysOf(list []*keyDiff) []kv.Key {
	keys := make([]kv.Key, len(list))
	for i, d := range list {
		keys[i] = d.key
	}
	return keys
}

// retryWhileBusy makes a call, again and again while the other side is busy.
func (e *exchange) retryWhileBusy(ctx context.Context, timeout time.Duration, do func(context.Context) error) error {
	for refusals := 1; ; refusals++ {
		if err := e.yieldToClients(ctx); err != nil {
			return err
		}
		err := e.runThrottled(ctx, func() error { return withTimeout(ctx, timeout, do) })
		wait, busy := busyDelay(err)
		if !busy || refusals == maxBusyReplies {
			return err
		}
		if err := deadline.Sleep(ctx, backoffDelay(refusals, wait)); err != nil {
			return err
		}
	}
}

// yieldToClients waits, for a second at most, while clients keep this node's store busy.
// An eager exchange does not: then it is its own streams that do, and what paces
// them is the room that the store has.
func (e *exchange) yieldToClients(ctx context.Context) error {
	for i := 0; i < maxYieldPauses && !e.catchUp && e.Pressure(); i++ {
		if err := deadline.Sleep(ctx, firstPause); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// runThrottled runs a piece of the work by which this node becomes whole when it is its turn.
func (e *exchange) runThrottled(ctx context.Context, work func() error) error {
	if !e.catchUp {
		return work()
	}
	minSpeed := 0
	if e.rounds.mustHurry(e.Now()) {
		minSpeed = hurriedSpeed
	}
	return e.throttle.run(ctx, minSpeed, work)
}

// batchLimit returns how many records one piece of work is to concern, most if there are no
// rests.
func (e *exchange) batchLimit(most int) int {
	if e.catchUp && e.throttle.isResting() {
		return throttledRecords
	}
	return most
}

func withTimeout(ctx context.Context, timeout time.Duration, do func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return do(ctx)
}

// busyDelay reports whether an error says that a node is busy, and for how long.
func busyDelay(err error) (time.Duration, bool) {
	kvErr, ok := errors.AsType[*kv.Error](err)
	if !ok || kvErr.Code != kv.CodeOverloaded {
		return 0, false
	}
	return kvErr.RetryAfter, true
}

// backoffDelay returns how long to wait after so many refusals in a row, the last
// of which asked for a pause.
func backoffDelay(refusals int, asked time.Duration) time.Duration {
	return min(max(asked, firstPause<<(refusals-1)), maxPause)
}

// callPeer makes one call that compares, and counts its bytes.
func callPeer[Q, A interface{ Append(dst []byte) []byte }](
	ctx context.Context, e *exchange, call func(context.Context, kv.NodeID, Q) (A, error), req Q,
) (A, error) {
	var reply A
	err := e.retryWhileBusy(ctx, e.Timeout, func(ctx context.Context) (err error) {
		reply, err = call(ctx, e.peer, req)
		return err
	})
	e.scratch = req.Append(e.scratch[:0])
	if err == nil {
		e.scratch = reply.Append(e.scratch)
	}
	e.stats.comparedBytes += uint64(len(e.scratch))
	return reply, err
}
