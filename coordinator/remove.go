package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// clearBatchSize is the most items that [Coordinator.Clear] removes in one mutation. A replica stores a mutation
// in one transaction, while other writes wait.
const clearBatchSize = 250

// finishMutation cleans up after a mutation. If the mutation left the key empty, finishMutation removes the
// key's expiry, so that later data does not inherit it.
func (c *Coordinator) finishMutation(ctx context.Context, e Mutation, done MutationResult, err error) (MutationResult, error) {
	if err == nil && mayEmptyKey(e, done) {
		err = c.clearExpiry(ctx, e, done.Expiry, done.Token)
	}
	return done, err
}

// clearExpiry removes the given expiry time from a key that has become empty, so that later data does not
// inherit it. e is the mutation that may have emptied the key. If seen is not empty, it selects the expiry instead
// of the time: see [kv.Author.ClearExpiries].
func (c *Coordinator) clearExpiry(ctx context.Context, e Mutation, expiry int64, seen vclock.Token) error {
	lookup, isCutOff := c.chooseLookup(ctx, e)
	if isCutOff { // the other replicas may have items that this one has missed
		return nil
	}
	// A low r could miss the remaining items, or the removal itself. So read as many replicas as a mutation does.
	if o, err := c.pool.ResolveOptions(e.Key, lookup); err == nil && !o.R.Overlaps(o.W, o.N) {
		lookup.R = Put{Options: o}.PreReadCount()
	}
	kinds, err := c.reader.KindsOf(ctx, lookup, e.Key)
	if err == nil && len(kinds) == 0 && !c.mayHaveDataInOtherZones(ctx, e) {
		_, err = c.Put(ctx, Put{Options: e.Options, Key: e.Key, Token: seen, Ops: []Op{{Verb: VerbSettle, Ends: expiry}}})
	}
	// An error here comes from the cleanup. The client's mutation has succeeded, so the error must not say
	// not_applied.
	return message.WithOutcome(err, kv.Unknown)
}

// mayHaveDataInOtherZones reports whether a key that looks empty to a request with local_quorum may not be so for a majority.
func (c *Coordinator) mayHaveDataInOtherZones(ctx context.Context, e Mutation) bool {
	o, err := c.pool.ResolveOptions(e.Key, e.Options)
	if err != nil || !o.W.IsLocal() {
		return false
	}
	kinds, err := c.probeMajority(ctx, e, o.Timeout)
	return err != nil || len(kinds) > 0
}

// probeMajority returns the kinds of data that a majority holds. It takes only a part of the request's timeout.
func (c *Coordinator) probeMajority(ctx context.Context, e Mutation, timeout time.Duration) ([]kv.ItemKind, error) {
	probe := e.Options
	probe.Sloppy, probe.R, probe.Timeout = false, Quorum, min(timeout/4, fanout.RescueDelay(ctx, c.pool.RoundTripAcross()))
	return c.reader.KindsOf(ctx, probe, e.Key)
}

// chooseLookup returns the options for the reads by which e finds the data to change. If w is a majority, so is their r, or a delete
// could miss acknowledged items and still succeed. If w allows a minority and no majority replies in time, isCutOff is true, and one
// replica is enough unless the request has its own r.
func (c *Coordinator) chooseLookup(ctx context.Context, e Mutation) (lookup Options, isCutOff bool) {
	lookup = e.Options
	lookup.Sloppy = false // a fallback node cannot list items
	o, err := c.pool.ResolveOptions(e.Key, e.Options)
	if err == nil && o.AllowsMinority() {
		if _, err := c.probeMajority(ctx, e, o.Timeout); err != nil {
			lookup.R = cmp.Or(e.R, One)
			return lookup, true
		}
	}
	if err == nil && o.W.IsMajority(o.N) && !o.R.Overlaps(Quorum, o.N) {
		lookup.R = Quorum
	}
	return lookup, false
}

// Expire sets the TTL of a key and all its collection items, or removes it if ttl is 0. It returns the expiry
// time in Unix milliseconds. For an empty key it writes nothing, and fails with [kv.CodeNotFound]. The
// operations of e are ignored.
func (c *Coordinator) Expire(ctx context.Context, e Mutation, ttl time.Duration) (expiry int64, err error) {
	if ttl != 0 && (ttl < MinTTL || ttl > MaxTTL) {
		return 0, message.BadRequest("the TTL must be between %v and 10 years, not %v", MinTTL, ttl)
	}
	lookup, _ := c.chooseLookup(ctx, e)
	b, unusable := c.pool.BucketOf(e.Key)
	if err := b.LinkMode().CheckFeatures(e.Key.Bucket, bucket.KeyExpiry); err != nil {
		return 0, err
	}
	if unusable == nil && b.HasHomes {
		e.Precondition = PreconditionExists // the home checks this in the step that sets the expiry
	} else if kinds, err := c.reader.KindsOf(ctx, lookup, e.Key); err != nil {
		return 0, message.WithOutcome(err, kv.NotApplied)
	} else if len(kinds) == 0 {
		return 0, &kv.Error{Code: kv.CodeNotFound, Outcome: kv.NotApplied, Message: "the key does not exist, so it cannot expire"}
	}
	if ttl != 0 {
		expiry = c.pool.Clock.EndAfter(ttl)
	}
	e.Ops = []Op{{Verb: VerbExpire, Ends: expiry}}
	_, err = c.applyMutation(ctx, e)
	return expiry, err
}

// Clear removes a key's data of the given kinds (set, hash, and so on) in several mutations, and returns the
// number of removed entries. Kind 0 is the key's value, which should come last. A failed Clear can be
// repeated. The operations of e are ignored, and its timeout applies to each mutation.
func (c *Coordinator) Clear(ctx context.Context, e Mutation, kinds ...kv.ItemKind) (removed int, err error) {
	lookup, _ := c.chooseLookup(ctx, e)
	isRetry := !e.WriteID.IsZero() && !e.FirstAttempt
	// One read finds which collections exist, which saves a read for each absent one. A retry reads them all, because
	// an earlier attempt may have emptied a collection on too few replicas.
	if len(kinds) > 2 && !isRetry {
		present, err := c.reader.KindsOf(ctx, lookup, e.Key)
		if err != nil {
			return 0, message.WithOutcome(err, kv.NotApplied)
		}
		kinds = slices.DeleteFunc(slices.Clone(kinds), func(k kv.ItemKind) bool { return k != 0 && !slices.Contains(present, k) })
	}
	b, err := c.pool.BucketOf(e.Key)
	if err != nil {
		return 0, message.WithOutcome(err, kv.NotApplied)
	}
	s := &clearer{co: c, mutation: e, lookup: lookup, isLeaderless: !b.HasHomes}
	for _, kind := range kinds {
		if kind == 0 {
			err = s.applyRemovals(ctx, []Op{{Verb: VerbRemove}})
		} else {
			err = s.removeItems(ctx, kind)
		}
		if err != nil {
			return s.removed, s.partialError(err)
		}
	}
	if err := s.recordCompletion(ctx); err != nil {
		return s.removed, message.WithOutcome(err, kv.Unknown)
	}
	if s.expiry != 0 {
		err = c.clearExpiry(ctx, e, s.expiry, vclock.Token{})
	}
	return s.removed, err
}

// clearer holds the state of one call of [Coordinator.Clear].
type clearer struct {
	co *Coordinator

	mutation     Mutation
	lookup       Options // for the reads that list the items
	isLeaderless bool
	removed      int
	expiry       int64 // the key's expiry time after the latest mutation
}

// receiptOps returns the removal of a hidden item that is named after the request's write id, if it has one.
//
// An attempt may list items that were added after another has succeeded, so the two have no item in common. Every
// mutation therefore includes this one, by which it finds the trace that [clearer.recordCompletion] leaves.
func (s *clearer) receiptOps() []Op {
	if s.mutation.WriteID.IsZero() {
		return nil
	}
	return []Op{{Verb: VerbRemove, Item: write.NameClearReceipt(s.mutation.Key, s.mutation.WriteID)}}
}

// recordCompletion tells other attempts at the request to spare the items that are added from now on. It leaves the
// write id in the hidden item or, in a linearizable bucket, a reply in the key's record.
func (s *clearer) recordCompletion(ctx context.Context) error {
	m := s.mutation
	if m.WriteID.IsZero() {
		return nil
	}
	m.Ops, m.FirstAttempt = s.receiptOps(), false // only a retry writes the hidden item
	_, err := s.co.Put(ctx, m.ToPut())
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Code == kv.CodeWriteIDExpired && s.mutation.FirstAttempt {
		return nil // the key refuses every retry with this id, so there is nothing to record
	}
	return err
}

// removeItems empties the key's collection of the given kind. It visits each name once, so items that are
// added meanwhile may or may not be removed.
func (s *clearer) removeItems(ctx context.Context, kind kv.ItemKind) error {
	for from := ""; ; {
		got, err := s.co.Query(ctx, Query{
			Options: s.lookup, Key: s.mutation.Key, NoValues: true, PartlyRemoved: s.isLeaderless,
			Ranges: []Range{{Kind: kind, From: from, Limit: MaxRange}},
		})
		if err != nil {
			return message.WithOutcome(err, kv.NotApplied)
		}
		ops := make([]Op, len(got.Pages[0].Items))
		for i := range ops {
			ops[i] = Op{Verb: VerbRemove, Item: Item{Kind: kind, Name: got.Pages[0].Items[i].Name}}
		}
		for len(ops) > 0 {
			n := message.CountFitting(s.mutation.Key, ops[:min(len(ops), clearBatchSize)])
			if err := s.applyRemovals(ctx, ops[:n:n]); err != nil {
				return err
			}
			ops = ops[n:]
		}
		if from = got.Pages[0].Next; from == "" {
			return nil
		}
	}
}

func (s *clearer) applyRemovals(ctx context.Context, ops []Op) error {
	m := s.mutation
	m.Ops = ops
	// A key's leader skips a whole mutation if it has seen the id before, but the attempts at a request may divide the
	// items into different batches. Each batch therefore gets a new id.
	if !s.isLeaderless && ops[0].Item.Kind != 0 && !m.WriteID.IsZero() {
		m.WriteID = kv.NewWriteID(s.co.pool.Now(), s.co.pool.Random)
	}
	done, err := s.co.applyMutation(ctx, m, s.receiptOps()...)
	if err != nil {
		return err
	}
	for _, op := range done.Ops {
		if op.Was {
			s.removed++
		}
	}
	s.expiry = done.Expiry
	return nil
}

// partialError returns err, marked as possibly applied if some items were already removed.
func (s *clearer) partialError(err error) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || s.removed == 0 {
		return err
	}
	partial := *e
	partial.Outcome, partial.Final = kv.Unknown, false
	partial.Message = fmt.Sprintf("%d items were removed; repeat the request to remove the rest: %s", s.removed, e.Message)
	return &partial
}

// mayEmptyKey reports whether a mutation may have removed the last item of a key that has an expiry. One that also
// adds data has not, although a read could miss that data after a write with w=1.
func mayEmptyKey(e Mutation, done MutationResult) bool {
	if slices.ContainsFunc(e.Ops, func(op Op) bool { return op.Verb == VerbSet || op.Verb == VerbAdd }) {
		return false
	}
	return done.Expiry != 0 && slices.ContainsFunc(e.Ops, func(op Op) bool { return op.Verb == VerbRemove })
}
