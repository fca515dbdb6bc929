package lease

import (
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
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

// ExclusiveReceipt marks the stored reply of a script that made a set-if-absent write. Such a write may still
// lose a race, so a retry must check for competing writes before it returns that reply. The mark is stored as
// the reply's content type.
const ExclusiveReceipt = "exclusive"

// MaxReceiptBytes bounds a receipt, the record that stores a script's reply for retries. If the reply and the
// names of the changed records do not fit, a retry ends with an unknown outcome.
const MaxReceiptBytes = 64 << 10

// HasRivalWrite reports whether r has a version that is later than the attempt that stored receipt, or an earlier one
// that the attempt would have replaced if it had seen it.
func HasRivalWrite(r kv.Record, receipt kv.Sibling) bool {
	replacedAll := len(r.Attempts(receipt.WriteID)) > 0
	return slices.ContainsFunc(r.Live, func(v kv.Version) bool {
		return v.Value.WriteID != receipt.WriteID && (v.Value.Stamp > receipt.Stamp || replacedAll && v.Value.Stamp < receipt.Stamp)
	})
}
