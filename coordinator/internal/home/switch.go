package home

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// This file keeps a retried write from being applied twice while an existing bucket gets homes. Without homes,
// increments and procedures leave receipts: hidden records under their write ids. A repair may copy the data
// without its receipt, so a quorum can hold an attempt whose receipt is only on the replica that made it. See
// "Turning homes on" in DESIGN.md.

// switchTime bounds how long a node may go on coordinating leaderless writes after a bucket was made
// linearizable.
const switchTime = time.Minute

// switchEnd returns the time until which the bucket may be in the process of getting homes. A bucket records
// only when it was last changed, so every change counts. A node that has learned of the homes from another
// home's request may not have received that time yet.
func (hr *homeRequest) switchEnd() time.Time {
	b, err := hr.BucketOf(hr.key)
	if err != nil {
		return hr.Clock.Time().Add(switchTime) // assume the worst, that the switch has just begun
	}
	begun := b.Last.At.Time()
	if learned := hr.Local.HomesLearnedAt(hr.key.Bucket); learned.After(begun) {
		begun = learned
	}
	return begun.Add(switchTime)
}

// isNearSwitch reports whether a request may have begun before all nodes knew that the bucket is
// linearizable.
func (hr *homeRequest) isNearSwitch(id kv.WriteID) bool { return id.Issued().Before(hr.switchEnd()) }

// needsAllReceipts reports whether a key needs a catch-up although a quorum holds the same records, because
// another replica may hold further receipts.
func (hr *homeRequest) needsAllReceipts(key kv.Key) bool {
	return hr.Local.MayHaveReceipts(kv.Slot{Partition: uint16(hr.pl.Partition), Key: key})
}

// mayHaveIncrements reports whether the key may hold counters that were incremented before the bucket was
// made linearizable.
func mayHaveIncrements(found *read.Result) bool {
	if found.Merged.Home != nil {
		return false
	}
	for i, sum := range found.ItemSums() {
		if kind := message.ItemKinds[i]; (kind == kv.ItemHash || kind == kv.ItemZSet) && (sum.Records > 0 || !sum.Known) {
			return true
		}
	}
	_, added := found.Merged.Added(0)
	return added
}

// findReceipts reports whether a quorum holds any receipt of the key. If so, it fails unless all replicas can
// be reached. The wait has no time limit, because the counter may be too high for as long as a receipt is
// missing. Receipts are garbage-collected only after every replica has applied them.
func (hr *homeRequest) findReceipts(ctx context.Context) (exist bool, err error) {
	page, err := hr.readQuorum(ctx, &message.ItemQuery{Ranges: []message.Range{{Kind: kv.ItemReceipt, Limit: 1}}})
	if err != nil {
		return false, err
	}
	names, _, _ := page.ListNames(0)
	if len(names) == 0 {
		return false, nil
	}
	found, err := hr.tryAllReplicas(ctx, nil)
	if err != nil || found.Tally.Progress() == quorum.Reached {
		return true, err
	}
	return true, &kv.Error{ // busyPrefix prevents a failover, since the next home would have to wait too
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: busyPrefix + ": the key was incremented shortly before its bucket got homes, so it must first be read from all its replicas: " +
			hr.pl.DescribeTally(found.Tally) + "; start those nodes, or remove them if they are lost",
	}
}

// tryAllReplicas reads every replica, and returns the replies that arrive soon. The result's tally says
// whether all have replied.
func (hr *homeRequest) tryAllReplicas(ctx context.Context, query *message.ItemQuery) (read.Result, error) {
	q := hr.quorumRequest(query)
	q.Need, q.AwaitAll = quorum.All, true
	found, err := hr.Collect(ctx, hr.pl, q.BestEffort())
	if err != nil {
		return found, message.NotStarted(err)
	}
	return found, nil
}

// mergeReceipts reads the key's receipts from all replicas, and uses them to correct the key's counters.
func (hr *homeRequest) mergeReceipts(ctx context.Context) error {
	hr.readsAll = true
	defer func() { hr.readsAll = false }()
	return hr.forEachPage(ctx, kv.ItemReceipt, func(page *read.Result, names []string) error {
		return hr.voidRepeatedIncrements(ctx, page, names)
	})
}

// voidRepeatedIncrements corrects counters to which several replicas applied the same increment before the
// bucket was made linearizable. The increment's receipt (its deduplication record) lists all those attempts.
// When the receipt is stored together with the counter, all but one are discounted. This must happen before a
// leader writes the counter, because a receipt cannot correct it afterwards.
func (hr *homeRequest) voidRepeatedIncrements(ctx context.Context, page *read.Result, names []string) error {
	for _, name := range names {
		counter, _, ok := hr.key.Of(kv.ItemReceipt, name).Received()
		if !ok || len(resultOfItem(page, name).Merged.Increments()) < 2 {
			continue
		}
		items := []message.Item{{Kind: kv.ItemReceipt, Name: name}}
		if counter.Kind != 0 {
			items = append(items, message.Item{Kind: counter.Kind, Name: counter.Item})
		}
		if err := hr.copyRecords(ctx, items); err != nil {
			return err
		}
	}
	return nil
}

// checkReceipts returns an error if the mutation's increment was already applied before the bucket was made
// linearizable. A replica then holds a receipt (a deduplication record) for it.
//
// If the mutation began before the end of the switch, every replica must reply, because a silent one may have
// the receipt. A mutation that began later waits only for a quorum. Waiting for all would usually fail, since
// a stopped replica is the usual reason for a retry.
func (hr *homeRequest) checkReceipts(ctx context.Context, in *write.Request) error {
	err := hr.checkNoReceipts(ctx, in.ReceiptItems(), hr.isNearSwitch(in.ReplyID))
	in.ReceiptsChecked = err == nil
	return err
}

// checkNoRunUnderLease returns [write.ErrAttemptedWithoutHome] if another attempt at a procedure may have run
// under a lease.
func (hr *homeRequest) checkNoRunUnderLease(ctx context.Context, q *queuedProcedure) error {
	// If the sender knew of no homes, even its first attempt must be checked, because a later one may have
	// overtaken it. The replicas that reply store no further attempt without a home. If the sender knew of the
	// homes, only a node of release 0.3 can have run an attempt under a lease, and a quorum finds it if it was
	// acknowledged.
	if q.ID.IsZero() || q.mode != message.RunUnderLease && (!q.isRetry || !hr.isNearSwitch(q.ID)) {
		return nil
	}
	return hr.checkNoReceipts(ctx, []message.Item{receiptOf(hr.key, q.ID)}, q.mode != message.RunAtHome)
}

// checkNoReceipts reads the given receipts (records that mark a request as applied) from a quorum, and
// returns [write.ErrAttemptedWithoutHome] if one exists. With askAll it reads every replica, and also returns
// that error if a replica does not reply.
func (hr *homeRequest) checkNoReceipts(ctx context.Context, receipts []message.Item, askAll bool) error {
	readReplicas := hr.readQuorum
	if askAll {
		readReplicas = hr.tryAllReplicas
	}
	found, err := readReplicas(ctx, &message.ItemQuery{Items: receipts})
	if err != nil {
		return err
	}
	for i := range found.Items {
		if !found.RecordAt(i + 1).Merged.Absent() {
			return write.ErrAttemptedWithoutHome
		}
	}
	if found.Tally.Progress() != quorum.Reached {
		return write.ErrAttemptedWithoutHome
	}
	return nil
}
