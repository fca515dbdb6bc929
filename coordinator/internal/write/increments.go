package write

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// listedPerMutation bounds the size that the lists of increments add to one mutation, however many counters it changes.
const listedPerMutation = 4 * message.MaxOps

func isIncrement(op message.Op) bool { return op.Verb == message.VerbAdd }

// listsIncrements reports whether the write has increments that their sums must list. Release 0.8 would not find the root of a sum
// that has a list.
func (in *Request) listsIncrements() bool {
	return in.isUpgraded && in.needsMajority() && !in.WriteID.IsZero() && slices.ContainsFunc(in.Ops, isIncrement)
}

// listIncrements adds this attempt to the lists of the mutation's new sums: see [kv.ListIncrement].
//
// An earlier increment stays listed until it has reached a majority, because its retry may succeed without this node, and then be
// deleted. If it may have been retried, it stays until all replicas have its receipt, because both attempts can reach a majority.
func (rep *Replication) listIncrements(base []kv.Record, next []mutatedRecord) {
	in, wr := rep.Request, rep.wr
	if !in.listsIncrements() {
		return
	}
	limit := max(1, min(wr.MaxListedIncrements, listedPerMutation/len(in.Ops)))
	keyHash, tooOldToRetry := in.Key.Hash(), in.forgetBefore(wr.pool.Clock.Time())
	wr.unconfirmed.Lock()
	defer wr.unconfirmed.Unlock()
	for i := range next {
		r := &next[i].record
		lastRetry := kv.FindLastRetry(r)
		isListed := kv.ListIncrement(r, base[i].Clock, in.WriteID, limit, func(id kv.WriteID) kv.Listing {
			mayBeRetried := !id.Issued().After(lastRetry)
			switch {
			case mayBeRetried && wr.reader.IsRetrySettled(rep.Slots[i].Key, id):
				return kv.ListingEnded
			case wr.unconfirmed.contains(keyedWrite{id, keyHash}) && id.Issued().After(tooOldToRetry):
				return kv.ListingRequired
			case mayBeRetried:
				return kv.ListingOptional
			}
			return kv.ListingEnded
		})
		if isListed {
			wr.unconfirmed.add(keyedWrite{in.WriteID, keyHash})
		}
	}
}

// confirmIncrements is called once w replicas have stored the write. The next increment may then drop it from the lists.
func (rep *Replication) confirmIncrements() {
	if in, unconfirmed := rep.Request, &rep.wr.unconfirmed; in.listsIncrements() {
		write := keyedWrite{in.WriteID, in.Key.Hash()}
		unconfirmed.Lock()
		defer unconfirmed.Unlock()
		unconfirmed.remove(write)
	}
}

// correctSums takes duplicates of retried increments out of the numbers that a stored mutation returns. The write has succeeded, so
// it uses whatever receipts it can get.
func (rep *Replication) correctSums(ctx context.Context, done []message.OpDone) {
	in := rep.Request
	var retries read.RetriedIncrements
	for i := range rep.Changes {
		change := &rep.Changes[i]
		retries.Add(change.Slot.Key, &change.Record, kv.FindLastRetry(&change.Record))
	}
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
