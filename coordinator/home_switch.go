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

var errAttemptedWithoutHome = &kv.Error{
	Code: kv.CodeWriteIDExpired, Outcome: kv.Unknown,
	Message: "an earlier attempt may have been stored before the bucket had homes: read the key to see whether it was applied",
}

// errReceipts says that the home must ask the replicas for the receipts of an increment before it applies the increment.
var errReceipts = errors.New("the increment may have been applied without a home")

// checkAttemptWithoutHome returns an error if the records show that an earlier attempt may have been applied without a home.
func (in *intent) checkAttemptWithoutHome(records []kv.Record) error {
	if in.fresh || in.again.IsZero() {
		return nil
	}
	if slices.ContainsFunc(records, func(r kv.Record) bool { return len(r.Attempts(in.again)) > 0 }) {
		return errAttemptedWithoutHome
	}
	incremented := func(r kv.Record) bool {
		_, added := r.Added(0)
		return added || r.Notes != nil && len(r.Notes.Base) > 0
	}
	if in.receiptsChecked || len(in.receipts()) == 0 || !slices.ContainsFunc(records, incremented) {
		return nil
	}
	if b, _ := in.home.term.bucket(in.Key.Bucket); time.Since(b.since) > writeIDMemory { // all such write ids have expired
		return nil
	}
	return errReceipts
}

// receipts names the receipts that the edit's increments would have left without a home.
func (in *intent) receipts() (items []Item) {
	for i := range in.Ops {
		if in.Ops[i].Verb == VerbAdd {
			receipt := in.Ops[i].Item.Of(in.Key).Receipt(in.again)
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
func (d *decision) checkReceipts(ctx context.Context, in *intent) error {
	b, err := d.bucket(d.key)
	if err != nil {
		return err
	}
	q := d.query(&Under{Items: in.receipts()})
	nearSwitch := in.again.Issued().Before(b.Last.At.Time().Add(switchTime))
	if q.each = true; nearSwitch {
		q.need = All
	}
	found, err := d.collect(ctx, d.pl, q.search())
	if err != nil {
		return beforeWrite(err)
	}
	for i := range found.items {
		if !found.of(i + 1).merged.Absent() {
			return errAttemptedWithoutHome
		}
	}
	if found.tally.progress() != reached && nearSwitch {
		return errAttemptedWithoutHome
	}
	in.receiptsChecked = true
	return nil
}
