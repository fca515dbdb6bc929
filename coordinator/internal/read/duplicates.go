package read

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A counter may include both a retried increment and its first attempt, until the replicas have exchanged the increment's receipt.
// A read that returned that number would be followed by a lower one. So a read of a majority fetches the receipts of the listed
// increments that may have been retried ([kv.ListRetriedIncrements]), and cancels the duplicates in its result.
//
// The check is needed even if the replies agree, and asks the other replicas too, because a repair or a later increment can copy
// the first attempt without its receipt. If that receipt can only be on an unreachable replica, the read fails.

// Duplicates holds the receipts that show several attempts at an increment, by the key of the counter.
type Duplicates map[kv.Key][]kv.Record

// Cancel returns the record r of a counter without the duplicates.
func (d Duplicates) Cancel(counter kv.Key, r kv.Record) kv.Record {
	for _, receipt := range d[counter] {
		r = r.Honour(receipt)
	}
	return r
}

// RetriedIncrements lists increments that may have been retried, all under one key.
type RetriedIncrements struct {
	key    kv.Key
	actors map[kv.Key][]vclock.Actor // by the key of an increment's receipt, the actors whose sums include an attempt
	n      int                       // the largest replication factor of their counters
}

// Add adds the result of [kv.ListRetriedIncrements] for the record r of a counter.
func (ri *RetriedIncrements) Add(counter kv.Key, r *kv.Record, lastRetry time.Time) {
	for _, listed := range kv.ListRetriedIncrements(r, lastRetry) {
		if ri.actors == nil {
			ri.key, ri.actors = counter.Own(), make(map[kv.Key][]vclock.Actor)
		}
		receipt := counter.Receipt(listed.ID)
		ri.actors[receipt], ri.n = append(ri.actors[receipt], listed.Actor), max(ri.n, int(r.NMax))
	}
}

// IsEmpty reports whether no retry has been added.
func (ri *RetriedIncrements) IsEmpty() bool { return len(ri.actors) == 0 }

// listRetries returns the retried increments in all counters of the replies. ranges are those of the query.
func (res *Result) listRetries(key kv.Key, ranges []message.Range) (ri RetriedIncrements) {
	ri.Add(key, &res.Merged, kv.FindLastRetry(&res.Merged))
	// The items are not merged yet. One replica may list an increment, while only another has the marker of its retry.
	var lastRetries map[message.Item]time.Time
	res.visitItems(ranges, func(item message.Item, r *kv.Record) {
		if last := kv.FindLastRetry(r); !last.IsZero() && last.After(lastRetries[item]) {
			if lastRetries == nil {
				lastRetries = make(map[message.Item]time.Time)
			}
			lastRetries[item] = last
		}
	})
	if lastRetries != nil {
		res.visitItems(ranges, func(item message.Item, r *kv.Record) { ri.Add(item.Of(key), r, lastRetries[item]) })
	}
	return ri
}

// visitItems calls visit for each replica's record of each item.
func (res *Result) visitItems(ranges []message.Range, visit func(message.Item, *kv.Record)) {
	for i := range res.Replies {
		found := res.Replies[i].ItemResult
		if found == nil {
			continue
		}
		for at := range min(len(res.Items), len(found.Items)) {
			visit(res.Items[at], &found.Items[at])
		}
		for at := range min(len(ranges), len(found.Pages)) {
			page := &found.Pages[at]
			for k := range page.Records {
				visit(message.Item{Kind: ranges[at].Kind, Name: page.Names[k]}, &page.Records[k])
			}
		}
	}
}

// MayHaveDuplicates reports whether a result without ranges may count an increment twice. A shortcut must then leave the key to
// [Reader.Get] or [Reader.Query].
func (rd *Reader) MayHaveDuplicates(key kv.Key, found *Result) bool {
	for receipt := range found.listRetries(key, nil).actors {
		if !rd.retries.lookUp(receipt).isSettled {
			return true
		}
	}
	return false
}

// IsRetrySettled reports whether this node knows that no replica has or will have a duplicate of an increment.
func (rd *Reader) IsRetrySettled(counter kv.Key, id kv.WriteID) bool {
	return rd.retries.lookUp(counter.Receipt(id)).isSettled
}

// cancelDuplicates cancels the duplicates in found.Merged, and keeps those of the items for the presenter. It does nothing unless
// found is a read of a majority. After [message.ErrReadAgain], the caller must repeat that read.
func (rd *Reader) cancelDuplicates(ctx context.Context, found *Result) (err error) {
	c := found.collector
	if c == nil || c.LocalOnly {
		return nil
	}
	var ranges []message.Range
	if c.ItemQuery != nil {
		ranges = c.ItemQuery.Ranges
	}
	ri := found.listRetries(c.Key, ranges)
	if ri.IsEmpty() || !c.Need.IsMajority(found.Plan.N) {
		return nil
	}
	found.duplicates, err = rd.FindDuplicates(ctx, ri, found)
	found.Merged = found.duplicates.Cancel(c.Key, found.Merged)
	return err
}

// FindDuplicates fetches the receipts of retried increments from all reachable replicas, unless it has already found that they have no
// duplicates. source is the read that has contributed to the counters. If one of its replicas does not reply, the error is
// [message.ErrReadAgain]. After an error, the result may be incomplete.
func (rd *Reader) FindDuplicates(ctx context.Context, ri RetriedIncrements, source *Result) (Duplicates, error) {
	key := ri.key
	p, err := quorum.NewPlan(source.Plan.View, key, max(ri.n, source.Plan.N))
	if err != nil {
		return nil, err
	}
	owners, silent := p.Owners(p.N), rd.pool.Latencies.ListSilent(rd.pool.Self)
	reachable := slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool {
		isUp := id == rd.pool.Self || rd.pool.Cluster.Alive(id) || rd.pool.Replicas.Connected(id)
		return !source.hasAnyReplyFrom(id) && (!isUp || slices.Contains(silent, id) || p.IsMarkedDown(id))
	})
	p.Groups = [][]kv.NodeID{reachable}
	duplicates, refusal := make(Duplicates), error(nil)
	for items := range slices.Chunk(rd.retries.listUnchecked(ri.actors, reachable), message.MaxOps) {
		askedAt := rd.pool.Clock.Day()
		found, err := rd.Collect(ctx, p, newReceiptRequest(key, items, source))
		if err != nil {
			return duplicates, err
		}
		for i, item := range items {
			receipt, name := found.RecordAt(i+1), item.Of(key)
			if lacksAttempt(receipt.Merged.Increments(), ri.actors[name]) && !found.hasRepliesFrom(owners) {
				refusal = errAttemptUnconfirmed
			}
			if rd.checkReceipt(ctx, name, &receipt, owners, askedAt) {
				counter, _, _ := name.Received()
				duplicates[counter] = append(duplicates[counter], receipt.Merged)
			}
		}
		if slices.ContainsFunc(reachable, func(id kv.NodeID) bool { return source.hasAnyReplyFrom(id) && !found.hasAnyReplyFrom(id) }) {
			return duplicates, errors.Join(message.ErrReadAgain, errReceiptsMissing)
		}
	}
	return duplicates, refusal
}

// checkReceipt caches what the replicas' copies of a receipt prove, and reports whether they show a duplicate.
func (rd *Reader) checkReceipt(ctx context.Context, name kv.Key, receipt *Result, owners []kv.NodeID, askedAt time.Time) bool {
	if attempts := receipt.Merged.Increments(); len(attempts) < 2 {
		_, id, _ := name.Received()
		check := evaluateReplies(owners, receipt.Replies, askedAt.Sub(id.Issued()))
		check.attempts = attempts
		rd.retries.store(name, check)
		return false
	}
	rd.retries.store(name, retryCheck{})
	if detectStaleReplicas(ctx, receipt) {
		rd.pool.Repairs.ReportStale(ctx, name, receipt.Plan.N)
	}
	return true
}

// lacksAttempt reports whether a receipt has attempts, but none from one of the given actors. An empty receipt proves nothing, because
// garbage collection may have removed it after it had canceled the duplicates.
func lacksAttempt(attempts []kv.Increment, actors []vclock.Actor) bool {
	return len(attempts) > 0 && slices.ContainsFunc(actors, func(actor vclock.Actor) bool {
		return !slices.ContainsFunc(attempts, func(i kv.Increment) bool { return i.Dot.Actor == actor })
	})
}

var errAttemptUnconfirmed = &kv.Error{
	Code: kv.CodeNotReady, RetryAfter: time.Second,
	Message: "a retried increment would count twice while a replica is unreachable: start that node, or read with r=1 to accept that",
}

var errReceiptsMissing = &kv.Error{
	Code: kv.CodeNotReady, RetryAfter: time.Second,
	Message: "a replica stopped replying during the read, so a retried increment might be counted twice: try again",
}

// newReceiptRequest returns a read of receipts from all replicas. It waits only briefly for a silent one, which is the usual
// cause of a retry, but long enough for the replicas of the read source.
func newReceiptRequest(key kv.Key, receipts []message.Item, source *Result) Request {
	var slowest time.Duration
	for i := range source.Replies {
		if r := &source.Replies[i]; r.Err == nil {
			slowest = max(slowest, r.took)
		}
	}
	q := Request{Key: key, ItemQuery: &message.ItemQuery{Items: receipts}}.toAllOwners()
	q.Timeout = func(ctx context.Context, roundTrip time.Duration) time.Duration {
		return max(fanout.RescueDelay(ctx, 2*roundTrip)/2, 2*slowest)
	}
	return q
}

func (res *Result) hasRepliesFrom(nodes []kv.NodeID) bool {
	return !slices.ContainsFunc(nodes, func(id kv.NodeID) bool { return !res.hasAnyReplyFrom(id) })
}

// hasAnyReplyFrom is [Result.HasReplyFrom], but includes a replica that is not in sync, whose record is merged too.
func (res *Result) hasAnyReplyFrom(id kv.NodeID) bool {
	return slices.ContainsFunc(res.Replies, func(r Reply) bool { return r.From == id && r.Err == nil })
}
