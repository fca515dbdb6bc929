package home

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// This file keeps writes from being lost, and retried ones from being applied twice, while a bucket switches from leaderless
// to linearizable. A leaderless increment stores a receipt, a hidden record that marks its write id as
// applied. A repair may copy the data without the receipt, so a quorum read can miss the receipt of an
// applied write. See "Turning homes on" in DESIGN.md.

// mayMissLeaderlessWrites reports whether a quorum may lack writes that were acknowledged before the bucket had homes.
func (hr *homeRequest) mayMissLeaderlessWrites() bool {
	b, err := hr.sq.pool.BucketOf(hr.key)
	return err != nil || b.LeaderlessUntil != 0
}

// readLeaderlessCopies reads the key's record and the checksums of its items from every node that may store the key, whatever
// n it was written with. hr.readsAnyN must be set. A quorum would lose writes until the bucket's migration has ended:
//
//  1. One node acknowledges a write with w=1, and becomes unreachable.
//  2. The first home reads the other replicas, and writes the key.
//  3. The node returns. The home's version outranks its record as a whole.
func (hr *homeRequest) readLeaderlessCopies(ctx context.Context) (read.Result, error) {
	if err := hr.sq.pool.FenceBucket(ctx, hr.key.Bucket); err != nil {
		return read.Result{}, newSwitchError(err.Error())
	}
	found, err := hr.tryAllReplicas(ctx, &message.ItemQuery{Counts: message.ItemKinds})
	if err == nil && found.Tally.Progress() != quorum.Reached {
		err = newSwitchError(hr.pl.DescribeTally(found.Tally) + "; start those nodes, or remove them if they are lost")
	}
	return found, err
}

// newSwitchError refuses a request in a way that keeps its sender from failing over. Any other home would refuse it too.
func newSwitchError(reason string) error {
	return message.WithCause(message.ErrBusyHome, &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "homes are being turned on for the bucket, so the key must first be read from all nodes that may store it: " + reason,
	})
}

// switchTime bounds how long a node may go on coordinating leaderless writes after a bucket was made
// linearizable.
const switchTime = time.Minute

// switchEnd returns the time by which all nodes should know that the bucket has become linearizable.
//
// The time of that change is not recorded, so switchEnd estimates it cautiously. It takes the last change of
// any bucket setting, or the time when this node heard the news from another leader if that is later. It then
// adds switchTime for the news to spread.
func (hr *homeRequest) switchEnd() time.Time {
	b, err := hr.sq.pool.BucketOf(hr.key)
	if err != nil {
		return hr.sq.pool.Clock.Time().Add(switchTime) // assume the worst: the bucket became linearizable just now
	}
	begun := b.Last.At.Time()
	if learned := hr.sq.pool.Local.HomesLearnedAt(hr.key.Bucket); learned.After(begun) {
		begun = learned
	}
	return begun.Add(switchTime)
}

// isNearSwitch reports whether id was issued before [homeRequest.switchEnd]. If so, some node may have run
// the request without knowing that the bucket had become linearizable.
func (hr *homeRequest) isNearSwitch(id kv.WriteID) bool { return id.Issued().Before(hr.switchEnd()) }

// needsAllReceipts reports whether the key may have deduplication records from before its bucket became
// linearizable. If so, the leader must read all replicas, even if a quorum of them agree.
func (hr *homeRequest) needsAllReceipts(key kv.Key) bool {
	return hr.sq.pool.Local.MayHaveReceipts(kv.Slot{Partition: uint16(hr.pl.Partition), Key: key})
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

// findReceipts reports whether the key has receipts: records that mark increments as applied, left from
// before the bucket became linearizable.
//
// If it has, the leader needs the receipts of every replica to find increments that were counted twice. So
// findReceipts returns an error unless all replicas reply. This rule has no time limit. It applies until the
// receipts are garbage-collected, which happens only after every replica has applied them.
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
	// This cause keeps the sender from failing over. Any other leader would need all replicas too.
	return true, message.WithCause(message.ErrBusyHome, &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the key was incremented shortly before its bucket got homes, so it must first be read from all its replicas: " +
			hr.pl.DescribeTally(found.Tally) + "; start those nodes, or remove them if they are lost",
	})
}

// tryAllReplicas reads every replica, but waits for slow ones only briefly (see [read.Request.BestEffort]).
// The result's tally says whether all have replied.
func (hr *homeRequest) tryAllReplicas(ctx context.Context, query *message.ItemQuery) (read.Result, error) {
	q := hr.quorumRequest(query)
	q.Need, q.AwaitAll = quorum.All, true
	found, err := hr.sq.reader.Collect(ctx, hr.pl, q.BestEffort())
	if err == nil {
		err = found.CheckTerm() // a replica that knows of a newer term refuses every read until this node begins another
	}
	if err != nil {
		return found, message.NotStarted(err)
	}
	return found, nil
}

// mergeReceipts reads the key's deduplication records from all replicas, and cancels duplicate increments.
func (hr *homeRequest) mergeReceipts(ctx context.Context) error {
	hr.readsAll = true
	defer func() { hr.readsAll = false }()
	return hr.forEachPage(ctx, kv.ItemReceipt, func(page *read.Result, names []string) error {
		return hr.voidRepeatedIncrements(ctx, page, names)
	})
}

// voidRepeatedIncrements corrects counters that counted one increment twice, because two replicas applied it
// before the bucket became linearizable. Each replica then left a receipt for the increment.
// voidRepeatedIncrements merges the two receipts and stores the result, which makes the replicas subtract the
// duplicate.
//
// This must happen before a leader first writes the counter. Lowering the counter later would hand out the
// same number twice.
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

// checkReceipts keeps a retried increment from being counted twice. The first attempt may have run before the
// bucket became linearizable, and left a receipt on some replica. checkReceipts returns an error if it finds
// that receipt.
//
// It reads all replicas if the request began before every node knew that the bucket was linearizable, and the
// migration has yet to copy the receipts. Otherwise it reads only a quorum, because the usual cause of a retry is a
// stopped replica.
func (hr *homeRequest) checkReceipts(ctx context.Context, in *write.Step) error {
	err := hr.checkNoReceipts(ctx, in.ReceiptItems(), hr.isNearSwitch(in.ReplyID) && !hr.hasMigrated())
	in.ReceiptsChecked = err == nil
	return err
}

// hasMigrated reports whether all replicas have every record from before the bucket had homes. While release 0.8 runs, a node
// that has only learned of the homes has no mark of that in its table, and its entry may describe an earlier migration.
func (hr *homeRequest) hasMigrated() bool {
	b, err := hr.sq.pool.BucketOf(hr.key)
	return err == nil && b.HasMigratedToHomes() && hr.sq.pool.OldestRelease() >= release.V09
}

// checkNoRunUnderLease keeps a script from running twice while its bucket becomes linearizable. It returns
// [write.ErrAttemptedWithoutHome] if a node of release 0.8 may already have run q without a home, and stored a receipt.
//
// It asks all replicas, even about a first attempt, because its retry may have overtaken it. A replica that replies stores no
// run without a home from then on.
func (hr *homeRequest) checkNoRunUnderLease(ctx context.Context, q *queuedProcedure) error {
	if q.ID.IsZero() || q.mode != message.RunUnderLease {
		return nil
	}
	receipt := hr.key.Of(kv.ItemReceipt, "program").Receipt(q.ID)
	return hr.checkNoReceipts(ctx, []message.Item{{Kind: receipt.Kind, Name: receipt.Item}}, true)
}

// checkNoLeaderlessClear is like [homeRequest.checkNoRunUnderLease] for a client's deletion of collections, which is a procedure only
// at a home. Repeating it would remove the items that were added since.
func (hr *homeRequest) checkNoLeaderlessClear(ctx context.Context, q *queuedProcedure) error {
	if q.ID.IsZero() || q.ID.SameMaker(q.since) { // the id is a node's own
		return nil
	}
	if log, _ := hr.key.Group(); hr.key == log || !hr.isNearSwitch(q.ID) { // an atomic batch is addressed to its group's log
		return nil
	}
	return hr.checkNoReceipts(ctx, []message.Item{write.NameClearReceipt(hr.key, q.ID)}, false)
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
