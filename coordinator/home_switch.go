package coordinator

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// An edit can be attempted before a bucket's homes are turned on, and retried afterwards. The first attempt has stored no
// answer, only a write id or, for an increment, a receipt. The home must not apply the edit again.

var ErrAttemptedWithoutHome = &kv.Error{
	Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
	Message: "an earlier attempt may have been stored before the bucket had homes: read the key to see whether it was applied",
}

// ErrReceipts says that the home must ask the replicas for the receipts of an increment before it applies the increment.
var ErrReceipts = errors.New("the increment may have been applied without a home")

// checkAttemptWithoutHome returns an error if the records show that an earlier attempt may have been applied without a home.
func (in *WriteRequest) checkAttemptWithoutHome(records []kv.Record) error {
	if in.Fresh || in.ReplyID.IsZero() {
		return nil
	}
	if slices.ContainsFunc(records, func(r kv.Record) bool { return len(r.Attempts(in.ReplyID)) > 0 }) {
		return ErrAttemptedWithoutHome
	}
	incremented := func(r kv.Record) bool {
		_, added := r.Added(0)
		return added || r.Notes != nil && len(r.Notes.Base) > 0
	}
	if in.ReceiptsChecked || len(in.ReceiptItems()) == 0 || !slices.ContainsFunc(records, incremented) {
		return nil
	}
	if time.Since(in.Home.ServedSince(in.Key.Bucket)) > WriteIDMemory { // all such write ids have expired
		return nil
	}
	return ErrReceipts
}

// ReceiptItems names the receipts that the edit's increments would have left without a home.
func (in *WriteRequest) ReceiptItems() (items []Item) {
	for i := range in.Ops {
		if in.Ops[i].Verb == VerbAdd {
			receipt := in.Ops[i].Item.Of(in.Key).Receipt(in.ReplyID)
			items = append(items, Item{Kind: receipt.Kind, Name: receipt.Item})
		}
	}
	return items
}

// switchTime bounds how long a node may go on writing without a home after a bucket's homes were turned on.
const switchTime = time.Minute

// checkReceipts returns an error if a replica has a receipt of the edit. A replica that does not reply may have one if the
// edit began before the bucket's last change, or soon after it. Other edits wait only for a quorum: they are usually
// retried because a replica has stopped.
func (d *decision) checkReceipts(ctx context.Context, in *WriteRequest) error {
	b, err := d.BucketOf(d.key)
	if err != nil {
		return err
	}
	q := d.quorumRequest(&Under{Items: in.ReceiptItems()})
	nearSwitch := in.ReplyID.Issued().Before(b.Last.At.Time().Add(switchTime))
	if q.AwaitAll = true; nearSwitch {
		q.Need = All
	}
	found, err := d.Collect(ctx, d.pl, q.BestEffort())
	if err != nil {
		return NotStarted(err)
	}
	for i := range found.Items {
		if !found.RecordAt(i + 1).Merged.Absent() {
			return ErrAttemptedWithoutHome
		}
	}
	if found.Tally.Progress() != Reached && nearSwitch {
		return ErrAttemptedWithoutHome
	}
	in.ReceiptsChecked = true
	return nil
}
