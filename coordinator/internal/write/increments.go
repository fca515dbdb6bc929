package write

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// retriesPerMutation bounds the size that the lists of retries add to one mutation, however many counters it changes.
const retriesPerMutation = 4 * message.MaxOps

// listRetries updates the retries that the mutation's new sums list: see [kv.ListRetriedIncrements]. It drops those that are
// settled, and adds this attempt if it is a retry. A full list keeps its entries, because the oldest are from the time when a
// replica became unreachable.
func (rep *Replication) listRetries(base []kv.Record, next []mutatedRecord) {
	in := &rep.Request
	// Release 0.8 would not find the root of a sum that has a list.
	isListed := !in.Fresh && in.needsMajority() && rep.wr.pool.OldestRelease() >= release.V09
	for i := range next {
		if !isListed && len(kv.ListRetriedIncrements(&next[i].record)) == 0 {
			continue
		}
		next[i].record = next[i].record.EditRetriedIncrements(base[i].Clock, func(ids []kv.WriteID) []kv.WriteID {
			ids = slices.DeleteFunc(ids, func(id kv.WriteID) bool { return rep.wr.reader.IsRetrySettled(rep.Slots[i].Key, id) })
			if isListed && len(ids) < min(kv.MaxListedRetries, retriesPerMutation/len(in.Ops)) {
				ids = append(ids, in.WriteID)
			}
			return ids
		})
	}
}

// correctSums takes duplicates of retried increments out of the numbers that a stored mutation returns. The write has succeeded, so
// it uses whatever receipts it can get.
func (rep *Replication) correctSums(ctx context.Context, done []message.OpDone) {
	in := &rep.Request
	var retries read.RetriedIncrements
	for i := range rep.Changes {
		retries.Add(rep.Changes[i].Slot.Key, &rep.Changes[i].Record)
	}
	isIncrement := func(op message.Op) bool { return op.Verb == message.VerbAdd }
	if retries.IsEmpty() || in.PreRead == nil || !in.needsMajority() || !slices.ContainsFunc(in.Ops, isIncrement) {
		return
	}
	duplicates, _ := rep.wr.reader.FindDuplicates(ctx, retries, in.PreRead)
	for i := range rep.Changes {
		key := rep.Changes[i].Slot.Key
		if len(duplicates[key]) == 0 {
			continue
		}
		at := slices.IndexFunc(in.Ops, func(op message.Op) bool { return isIncrement(op) && op.Item.Of(in.Key) == key })
		if n, _, err := duplicates.Cancel(key, rep.Changes[i].Record).Number(0); at >= 0 && err == nil {
			done[at].Number = n
		}
	}
}
