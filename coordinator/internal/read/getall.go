package read

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// SharedGet is one read of [Reader.GetAll], with its result.
type SharedGet struct {
	Get

	// Recorder notes what the read waits for. It may be nil.
	Recorder *trace.Recorder
	// Index is for the caller.
	Index int

	// Done says that Result is set. Otherwise the caller must pass Get, which may have been changed, to [Reader.Get].
	Done   bool
	Result GetResult

	fetched RoundKey
}

// GetAll serves reads that have arrived together, with one call to each node. A result is what [Reader.Get] would have returned for the
// same replies. GetAll leaves to Get all errors, and the reads that need more than one reply from each of r nearby replicas.
//
// GetAll passes each read to report once, as soon as its own replicas have replied or one of them is late. It reorders gets.
// report runs on the caller's goroutine, and must not block.
func (rd *Reader) GetAll(ctx context.Context, gets []*SharedGet, report func(ended []*SharedGet)) {
	round := rd.NewRound(len(gets))
	for _, g := range gets {
		// Repeating a read of distant replicas would cost a long round trip. A trace cannot follow a call that other reads share.
		if (g.Timeout == 0 || g.Timeout >= rd.pool.Defaults.Timeout) && !g.Recorder.IsTracing() {
			rd.addGet(&round, g, true) //nolint:contextcheck // probes outlive the request
		}
	}
	round.Send(ctx, rd.pool.Defaults.Timeout)
	for isOpen := true; isOpen; isOpen = round.Await() {
		ended := 0
		for i, g := range gets {
			if g.fetched.open == 0 {
				g.Done = g.fetched.Need > 0 && rd.completeGet(ctx, &round, g)
				gets[i], gets[ended], ended = gets[ended], g, ended+1
			}
		}
		if ended > 0 {
			report(slices.Clip(gets[:ended]))
		}
		gets = gets[ended:]
	}
}

// GetPage reads keys of one bucket for one request, with one call to each node. o must be resolved. A result is what [Reader.Get]
// with NoValues would have returned for the same replies. It is nil if the caller must use Get, as in [Reader.GetAll].
func (rd *Reader) GetPage(ctx context.Context, o message.Options, bucket string, names []string) []*GetResult {
	round, gets, results := rd.NewRound(len(names)), make([]SharedGet, len(names)), make([]*GetResult, len(names))
	for i, name := range names {
		gets[i].Get = Get{Options: o, Key: kv.Key{Bucket: bucket, Name: name}, NoValues: true}
		rd.addGet(&round, &gets[i], false) //nolint:contextcheck // probes outlive the request
	}
	round.Send(ctx, o.Timeout)
	for round.Await() {
	}
	for i := range gets {
		if g := &gets[i]; g.fetched.Need > 0 && rd.completeGet(ctx, &round, g) {
			results[i] = &g.Result
		}
	}
	return results
}

// isPlain reports whether the read needs nothing but the merged records of a quorum.
func (g *SharedGet) isPlain() bool {
	return g.Key.Kind == 0 && g.Session == nil && !g.Exact && !g.Monotonic && !g.Sloppy && g.Hedge == message.HedgeAuto
}

// addGet adds a read to the round if it may share calls: see [Round.Add].
func (rd *Reader) addGet(round *Round, g *SharedGet, nearbyOnly bool) {
	b, err := rd.pool.BucketOf(g.Key)
	if err != nil || !g.isPlain() {
		return
	}
	o, err := rd.pool.ResolveOptions(g.Key, g.Options)
	if err != nil {
		return
	}
	var query *message.ItemQuery
	if g.policy, g.atomic = b.Policy(), ReadsAtomically(&b, o); g.atomic {
		query = rd.newClockQuery() // makes the replicas report unfinished writes
	}
	round.Add(g.Recorder, &g.fetched, g.Key, &o, query, nearbyOnly)
}

// completeGet sets the result of a read whose calls have ended. It returns false if the read must be repeated.
func (rd *Reader) completeGet(ctx context.Context, round *Round, g *SharedGet) bool {
	if g.fetched.IsLate {
		g.Hedge = message.HedgeAll
	}
	var found Result
	differ, ok := round.MergeReplies(&g.fetched, g.Key, g.atomic, &found)
	if !ok || (g.atomic && round.IsSlow) || !found.Merged.Clock.Dominates(g.Floor) {
		return false
	}
	found.isUnanimous = !differ
	var err error
	if g.Result, err = rd.buildGetResult(ctx, g.Get, found); err != nil {
		return false
	}
	if len(g.Result.StaleReplicas) > 0 {
		rd.pool.Repairs.ReportStale(ctx, g.Key, found.Plan.N)
	}
	return true
}
