package lease

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// In a bucket that is not linearizable, a procedure (a script or command) stores a receipt with its changes:
// a hidden record that holds its reply. A retry at another replica finds the reply there, and does not run
// the procedure again.

// ReceiptOf returns the hidden item that stores the reply to the script or command with the given id, for
// retries.
func ReceiptOf(key kv.Key, id kv.WriteID) message.Item {
	at := key.Of(kv.ItemReceipt, "program").Receipt(id)
	return message.Item{Kind: at.Kind, Name: at.Item}
}

// exclusiveReceipt marks the stored reply of a script that made a set-if-absent write. Such a write may still
// lose a race, so a retry must check for competing writes before it returns that reply. The mark is stored as
// the reply's content type.
const exclusiveReceipt = "exclusive"

// MaxReceiptBytes bounds a receipt, the record that stores a script's reply for retries. If the reply and the
// names of the changed records do not fit, a retry ends with an unknown outcome.
const MaxReceiptBytes = 64 << 10

// hasRivalWrite reports whether r has a version that is later than the attempt that stored receipt, or an earlier one
// that the attempt would have replaced if it had seen it.
func hasRivalWrite(r kv.Record, receipt kv.Sibling) bool {
	replacedAll := len(r.Attempts(receipt.WriteID)) > 0
	return slices.ContainsFunc(r.Live, func(v kv.Version) bool {
		return v.Value.WriteID != receipt.WriteID && (v.Value.Stamp > receipt.Stamp || replacedAll && v.Value.Stamp < receipt.Stamp)
	})
}

// withReceipt returns ops plus a write of the receipt: a record that deduplicates retries by storing the
// script's reply and the names of the changed records.
func (t *leaseTxn) withReceipt(ops []message.Op, reply []byte) []message.Op {
	in := write.Request{Put: message.Put{Key: t.txn.Key, Ops: ops, WriteID: t.writeID}}
	keys := in.RecordKeys()
	b := wire.AppendBytes(nil, reply)
	b = binary.AppendUvarint(b, uint64(len(keys)-1))
	for _, k := range keys[1:] {
		b = message.AppendItem(b, message.Item{Kind: k.Kind, Name: k.Item})
	}
	if len(b) > MaxReceiptBytes {
		b = nil
	}
	receipt := message.Op{Verb: message.VerbSet, Item: ReceiptOf(t.txn.Key, t.id), Value: b}
	// If a set-if-absent write loses a race, all its operations that are marked Exclusive are undone. Mark
	// the stored reply too. Otherwise it would survive, and a retry would report success for the undone
	// write.
	receipt.Exclusive = slices.ContainsFunc(ops, func(op message.Op) bool { return op.Exclusive })
	if receipt.Exclusive {
		receipt.ContentType = exclusiveReceipt
	}
	return append(slices.Clip(ops), receipt)
}

// repeatFromReceipt answers a retry with the stored reply of the earlier attempt, once enough replicas have
// that attempt's changes. If the attempt was a set-if-absent write, it may yet be undone in favor of a
// concurrent one. The retry therefore checks again that no other client has set the key.
func (t *leaseTxn) repeatFromReceipt(ctx context.Context, receipt read.Entry) ([]byte, error) {
	t.writes = true
	rd := wire.NewReader(receipt.Data)
	reply := rd.Bytes(MaxReceiptBytes)
	changed := rd.Count(2, message.MaxItems)
	ops := make([]message.Op, 0, changed+2)
	ops = append(ops, message.Op{Verb: message.VerbResend}, message.Op{Verb: message.VerbResend, Item: ReceiptOf(t.txn.Key, t.id)})
	for range changed {
		ops = append(ops, message.Op{Verb: message.VerbResend, Item: message.ReadItem(rd)})
	}
	if rd.Close() != nil {
		return nil, &kv.Error{
			Code: kv.CodeTimeout, Outcome: kv.Unknown,
			Message: "the request was executed, but its node is unreachable and the reply was too long to be replicated: read the key",
		}
	}
	if last, ok := receipt.Record.Latest(0); ok && receipt.ContentType == exclusiveReceipt {
		t.writeID = last.Value.WriteID
		for i := range ops {
			ops[i].Exclusive = true
		}
	} else if !t.isLatestWrite(ctx, last.Value, ops) {
		return nil, &kv.Error{
			Code: kv.CodeTimeout, Outcome: kv.Unknown,
			Message: "the request was executed, but its reply was lost and another write may have missed its changes: read the key",
		}
	}
	b, err := t.ex.pool.BucketOf(t.txn.Key)
	if err == nil {
		err = t.storeUnderLease(ctx, b, message.Put{Options: t.txn.Options, Key: t.txn.Key, Ops: ops})
	}
	if t.wasWithdrawn(err) {
		return nil, message.ErrChanged
	}
	if err != nil {
		return nil, &kv.Error{
			Code: kv.CodeTimeout, Outcome: kv.Unknown,
			Message: "the request was executed, but too few replicas are known to have its changes: " + quorum.Describe(err),
		}
	}
	return reply, nil
}

// isLatestWrite reports whether the attempt that stored receipt is known to be the last write of the records that ops
// name. The attempt may have reached a quorum only through a repair, after its lease had ended. Another script may
// then have started from the same data, and the two must not both succeed.
func (t *leaseTxn) isLatestWrite(ctx context.Context, receipt kv.Sibling, ops []message.Op) bool {
	isLatest := true
	q := read.Query{Options: t.txn.Options, Key: t.txn.Key, NoValues: true}
	q.Inspect = func(r kv.Record) { isLatest = isLatest && !hasRivalWrite(r, receipt) }
	for _, op := range ops {
		if op.Item.Kind != 0 && op.Item.Kind != kv.ItemReceipt {
			q.Items = append(q.Items, op.Item)
		}
	}
	_, err := t.ex.reader.Query(ctx, q)
	return err == nil && isLatest
}

// errNoReceipt ends a retry that finds no receipt. The earlier attempt may be stored on a replica outside the quorum
// that was read. Nothing undoes it there, so running the script again could apply it twice.
var errNoReceipt = &kv.Error{
	Code: kv.CodeTimeout, Outcome: kv.Unknown,
	Message: "a replica may have executed the request, but did not respond: read the key",
}
