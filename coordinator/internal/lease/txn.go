package lease

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/procedure"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// leaseTxn is the [procedure.Backend] of one run of a procedure under a lease. The lease keeps out other procedures, but
// not plain writes, so the transaction finally checks that the data which it has read is unchanged.
type leaseTxn struct {
	requestState

	txn procedure.Txn
	ex  *Executor

	firstRead  *read.QueryResult // the key as it was read just before the script started; saves ReadState a second read
	openedSums []message.ItemSum // a checksum of each of the key's collections when the script began
	writes     bool              // the transaction has begun to write
}

// requestState is the state that passes from one run of a procedure to the next.
type requestState struct {
	lease     *Lease
	id        kv.WriteID     // identifies the request, so that retries are recognized; zero if it is never resent
	writeID   kv.WriteID     // id of the script's write; differs from id only after that write lost a race and was undone
	origin    kv.NodeID      // see [message.RunRequest.Origin]
	inDoubt   bool           // another replica may have run the request, or may yet do so
	usedItems []message.Item // collection items that the script has used; prefetched if it must run again
}

// runOnce runs the script or command, or returns its stored reply if it has already run.
func (t *leaseTxn) runOnce(ctx context.Context, runner procedure.Runner, body []byte) (reply []byte, err error) {
	if !t.id.IsZero() {
		got, err := t.readKey(ctx)
		if err != nil {
			return nil, err
		}
		if kept := got.Items[len(got.Items)-1]; kept.Exists {
			return t.repeatFromReceipt(ctx, kept)
		}
		if t.inDoubt {
			t.writes = true // the error must not be reported as "not applied"
			return nil, errNoReceipt
		}
		t.firstRead = &got
	}
	replies, err := runner.Run(ctx, &t.txn, [][]byte{body})
	if err != nil {
		return nil, err
	}
	return replies[0], nil
}

// readKey makes the first read for a script. It fetches the key's record, the collection items that the
// script used in its previous run, and any reply that an earlier attempt has stored.
func (t *leaseTxn) readKey(ctx context.Context) (read.QueryResult, error) {
	q := read.Query{Options: t.txn.Options, Key: t.txn.Key, Items: t.usedItems, Counts: message.ItemKinds, WithRecords: true}
	if !t.id.IsZero() {
		q.Items = append(slices.Clip(t.usedItems), ReceiptOf(t.txn.Key, t.id))
	}
	return t.ex.reader.Query(ctx, q)
}

// ReadState implements [procedure.Backend].
func (t *leaseTxn) ReadState(ctx context.Context, _ bucket.Policy) (o procedure.KeyState, counts []read.KindCount, err error) {
	got := t.firstRead
	if t.firstRead = nil; got == nil {
		l, err := t.readKey(ctx)
		if err != nil {
			return o, nil, err
		}
		got = &l
	}
	t.openedSums = got.Sums
	o = procedure.KeyState{Own: *got.Own.Record, Items: make(map[message.Item]kv.Record, len(t.usedItems))}
	for i, at := range t.usedItems {
		o.Items[at] = *got.Items[i].Record
	}
	return o, got.Counts, nil
}

// Mutate implements [procedure.Backend].
func (t *leaseTxn) Mutate(ctx context.Context, ops []message.Op, readSet message.ReadSet) error {
	if slices.ContainsFunc(ops, func(op message.Op) bool { return kv.IsChunked(op.Item.Kind) }) {
		return message.BadRequest("lists and streams need a bucket with homes: run starling bucket set %s --home", t.txn.Key.Bucket)
	}
	t.writes = true
	t.rememberItems(ops, &readSet)
	if err := (write.Mutation{Options: t.txn.Options, Key: t.txn.Key, Ops: ops}).Validate(); err != nil {
		return err
	}
	b, err := t.ex.pool.BucketOf(t.txn.Key)
	if err != nil {
		return err
	}
	if !t.id.IsZero() {
		reply, err := t.ex.shortenReply(ctx, t.origin, t.id, slices.Concat(t.txn.Replies...))
		if err != nil {
			return err
		}
		ops, readSet.Stamps = t.withReceipt(ops, reply), append(slices.Clip(readSet.Stamps), 0)
	}
	p, err := message.Put{Options: t.txn.Options, Key: t.txn.Key, Ops: ops, ReadSet: &readSet, InitialSums: t.openedSums}.ApplyBucket(&b)
	if err != nil {
		return err
	}
	err = t.storeUnderLease(ctx, b, p)
	if t.wasWithdrawn(err) {
		return message.ErrChanged
	}
	if err != nil || (t.lease.TimeLeft(time.Now()) > 0 && t.lease.ValidUnder(t.ex.pool.Cluster.View())) {
		return err
	}
	return &kv.Error{
		Code: kv.CodeTimeout, Outcome: kv.Unknown,
		Message: "the lease on the key ended before the replicas had stored the change: read the key to check the result",
	}
}

// wasWithdrawn reports whether err says that the script's exclusive (set-if-absent) write lost against a
// concurrent one and was undone. If so, it picks a new write id for the next run, because replicas would
// treat the old id as a duplicate.
func (t *leaseTxn) wasWithdrawn(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.NotApplied {
		return false
	}
	if !t.writeID.IsZero() {
		t.writeID = kv.NewWriteID(t.ex.pool.Now(), t.ex.pool.Random)
	}
	return true
}

// storeUnderLease writes a script's changes to the replicas of a leaderless bucket. This node must hold the
// key's lease (a lock granted by a quorum), and never forwards the write to another coordinator.
func (t *leaseTxn) storeUnderLease(ctx context.Context, b bucket.Entry, p message.Put) error {
	p.R, p.WriteID = quorum.Quorum, t.writeID
	p.Drains = t.txn.Drains
	p.Factors |= b.Factors // the next holder of the lease may use any of them
	return t.ex.pool.RunWithPlan(ctx, t.txn.Key, p.Options, func(pl quorum.Plan) error {
		if !pl.MayCoordinate(t.ex.pool.Self) {
			return message.ErrNotOwner
		}
		done, err := t.ex.writer.Coordinate(ctx, pl, message.ForwardRequest{Put: p, Fresh: true})
		t.txn.Acked = len(done.Acked)
		return err
	})
}

// Confirm implements [procedure.Backend].
func (t *leaseTxn) Confirm(ctx context.Context, readSet message.ReadSet) error {
	t.rememberItems(nil, &readSet)
	names := readSet.ItemsRead()
	got, err := t.txn.Query(ctx, read.Query{Items: names, NoValues: true, Counts: message.ItemKinds})
	if err != nil {
		return err
	}
	if got.Expiry != readSet.Expiry {
		return message.ErrChanged
	}
	at := 0
	for _, r := range readSet.Reads {
		entry := &got.Own
		if r.Item.Kind != 0 {
			entry = &got.Items[at]
			at++
		}
		if entry.Stamp != r.Stamp {
			return message.ErrChanged
		}
	}
	return readSet.CheckKinds(ctx, t.openedSums, got.Sums)
}

// rememberItems records which collection items a script has used. If the script must run again, they are
// prefetched in one read.
func (t *leaseTxn) rememberItems(ops []message.Op, readSet *message.ReadSet) {
	t.usedItems = readSet.ItemsRead()
	for i := range ops {
		if ops[i].Item.Kind != 0 {
			t.usedItems = append(t.usedItems, ops[i].Item)
		}
	}
	// leave room for one more item: the stored reply that deduplicates retries
	t.usedItems = t.usedItems[:min(len(t.usedItems), message.MaxOps-1)]
}

// AtHome implements [procedure.Backend].
func (t *leaseTxn) AtHome() bool { return false }

// IsRetry is false because a retry never runs the procedure: see [leaseTxn.runOnce].
func (t *leaseTxn) IsRetry(int) bool { return false }

// RenewDeadline returns ctx, because a procedure cannot outlast its lease.
func (t *leaseTxn) RenewDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	return ctx, func() {}
}

// NoteLongScan does nothing, because a lease cannot be extended.
func (t *leaseTxn) NoteLongScan() {}

// StopSweep implements [procedure.Backend]. Only a home sweeps.
func (t *leaseTxn) StopSweep() {}

// ReadLocalItems always declines, because only a quorum is sure to have the latest items.
func (t *leaseTxn) ReadLocalItems([]message.Item) ([]kv.Record, bool) { return nil, false }

// List fails, because a lease covers only one key.
func (t *leaseTxn) List(context.Context, list.List) (list.Result, error) {
	return list.Result{}, procedure.ErrCannotList
}

// ReadJournal always declines, because only a home sees all writes.
func (t *leaseTxn) ReadJournal(uint32) ([]string, bool) { return nil, false }

// At fails, because a lease covers only one key.
func (t *leaseTxn) At(key kv.Key) (*procedure.Txn, error) { return nil, severalKeysError(key) }

// MutateAll fails, because a lease covers only one key.
func (t *leaseTxn) MutateAll(context.Context, []write.Change) error {
	return severalKeysError(t.txn.Key)
}

func severalKeysError(key kv.Key) error {
	return message.BadRequest("several keys can change atomically only in a bucket with homes: run starling bucket set %s --home", key.Bucket)
}
