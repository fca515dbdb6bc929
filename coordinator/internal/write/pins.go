package write

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// A retry with a majority pins its write ID, which voids the attempts that are stranded on unreachable replicas (see
// [kv.Record.WithPin]). Only retries add pins, so they also do the work of settling them.

// settleEvery is how many pins a record collects before retries settle them. One in as many retries then tries, so that concurrent
// ones do not all read every replica.
const settleEvery = 8

// manyPinsError says that a retry must first read all n replicas, to settle the pins of one of its records.
type manyPinsError struct{ pins, n int }

func (e *manyPinsError) Error() string {
	return fmt.Sprintf("the record has %d unsettled pins", e.pins)
}

var errTooManyPins = message.WithCause(message.ErrTooManyRetries, &kv.Error{
	Code: kv.CodeQuorumUnreached, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: fmt.Sprintf("the limit is %d: start, replace or remove that node; until then, the key accepts only writes "+
		"without a write id or with X-Starling-Attempt: 1", kv.MaxPins),
})

// usesPins reports whether retries of the write pin its ID. Below a majority, a retry must not depend on all replicas.
func (in *Request) usesPins() bool {
	return in.isUpgraded && in.needsMajority() && in.mayArriveLate()
}

// pin returns r, the write's i-th record, with a pin if this attempt is a retry.
func (in *Request) pin(r kv.Record, i int, now time.Time) (kv.Record, error) {
	if in.IsFirstAttempt || !in.usesPins() {
		return r, nil
	}
	switch pins := r.CountPins(); {
	case pins < settleEvery:
	case in.allReplicas != nil:
		if r = settlePins(r, in.allReplicas.RecordAt(i)); r.CountPins() >= kv.MaxPins && !r.HasPin(in.WriteID) {
			return r, errTooManyPins
		}
	case pins >= kv.MaxPins || xxhash.Sum64(in.WriteID[:])%settleEvery == 0:
		return r, &manyPinsError{pins: pins, n: max(int(r.NMax), in.MaxN)}
	}
	return r.WithPin(in.WriteID, now.Add(-in.ClockOffset)), nil
}

// settlePins settles the pins of r if all its replicas have replied to the read all.
func settlePins(r kv.Record, all read.Result) kv.Record {
	isMissing := func(id kv.NodeID) bool { return !all.HasReplyFrom(id) }
	if all.Plan.N < int(r.NMax) || slices.ContainsFunc(slices.Concat(all.Plan.Groups...), isMissing) {
		return r
	}
	replicas := make([]kv.Record, 0, len(all.Replies))
	for i := range all.Replies {
		if reply := &all.Replies[i]; reply.Err == nil {
			replicas = append(replicas, reply.Record)
		}
	}
	return r.SettlePins(replicas)
}

// readAllReplicas sets in.allReplicas. It waits for a slow replica only if retries are about to be refused.
func (pre *preReader) readAllReplicas(ctx context.Context, need *manyPinsError) error {
	wide, err := quorum.NewPlan(pre.pl.View, pre.Key, need.n)
	if err != nil {
		return message.NotStarted(err)
	}
	q := read.Request{Key: pre.Key, Need: quorum.All}.BestEffort()
	if len(pre.Ops) > 0 {
		q.ItemQuery = pre.ItemsToRead()
	}
	if need.pins < kv.MaxPins/2 {
		q = pre.reader.LimitToPrompt(wide, q)
	}
	found, err := pre.reader.Collect(ctx, wide, q)
	if err != nil {
		return message.NotStarted(err)
	}
	pre.allReplicas = &found
	return nil
}

// pinRetry pins the write's ID in the records that any of its attempts has written. The key's own record may have only its expiry.
func (m *mutator) pinRetry(next []mutatedRecord) (err error) {
	for i := 0; i < len(next) && err == nil && !m.IsFirstAttempt; i++ {
		if r := &next[i].record; len(r.Attempts(m.WriteID)) > 0 || (i == 0 && m.maySetExpiry() && !r.Absent()) {
			*r, err = m.pin(*r, i, m.now.Time())
		}
	}
	return err
}

// maySetExpiry reports whether some attempt at the mutation may set the key's expiry, whatever this one has found.
func (m *mutator) maySetExpiry() bool {
	return m.TTL > 0 || slices.ContainsFunc(m.Ops, func(op message.Op) bool { return op.Verb == message.VerbExpire })
}

// nameExpiry returns the write ID for an expiry that the write adds to own, the key's record. If another attempt has left its pin
// there, the new expiry gets none, because the pin would void it.
func (in *Request) nameExpiry(own kv.Record) (id kv.WriteID) {
	if in.usesPins() && !own.HasPin(in.WriteID) {
		id = kv.NameExpiry(in.WriteID)
	}
	return id
}
