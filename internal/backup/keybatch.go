package backup

import (
	"cmp"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// Approximate limits on the records in one restore request.
const (
	BatchBytes   = 4 << 20
	BatchRecords = 1 << 12
)

// KeyBatch holds records of one key that are restored together, and describes the key as a
// whole. A node needs that description to undo a delete: a collection gets its expiry from
// another record, and a list or a stream is usable only when all its records are back.
type KeyBatch struct {
	Records []Record `json:"-"`

	// Count is the number of records in the batch.
	Count int `json:"count"`
	// Kinds has the bit 1<<kind set for each kind of data that the key held. Kind 0 is its value.
	Kinds uint8 `json:"kinds"`
	// Expires is when the key expires, in Unix milliseconds, or 0 if it does not.
	Expires int64 `json:"expires,omitempty"`
	// ListBegun and ListUnfinished report that the key's list or stream also has records in an earlier batch,
	// or in a later one.
	ChainBegun      bool `json:"chain_begun,omitempty"`
	ChainUnfinished bool `json:"chain_unfinished,omitempty"`
}

// HasKind reports whether the key held data of the given kind.
func (b *KeyBatch) Held(kind kv.ItemKind) bool { return b.Kinds&(1<<kind) != 0 }

// Bytes returns the size of the batch's records in a request.
func (b *KeyBatch) Bytes() (n int) {
	for i := range b.Records {
		n += len(b.Records[i].Raw)
	}
	return n
}

// IsListOrStream reports whether a record is part of a list or a stream.
func IsChain(key kv.Key) bool { return key.Kind == kv.ItemList || key.Kind == kv.ItemStream }

// SplitKey divides all records of one key into batches, which must be restored in order. It
// leaves out the items that have expired by now, and returns their number. It reorders records.
func SplitKey(records []Record, now kv.HLC) (batches []KeyBatch, expired int) {
	var whole KeyBatch
	var since kv.HLC
	if i := slices.IndexFunc(records, func(r Record) bool { return r.Key.Kind == 0 }); i >= 0 {
		own := records[i].Record
		if since = own.Over(now); kv.Instant(own.End()) > since {
			whole.Expires = own.End()
		}
	}
	all := len(records)
	records = slices.DeleteFunc(records, func(r Record) bool {
		return r.Key.Kind != 0 && r.Record.Shows(0) && !r.Record.Shows(since)
	})
	chained := 0
	for i := range records {
		if r := &records[i]; r.Record.Shows(since) {
			whole.Kinds |= 1 << r.Key.Kind
			if IsChain(r.Key) {
				chained++
			}
		}
	}
	slices.SortFunc(records, func(a, b Record) int {
		return cmp.Or(cmp.Compare(restoreRank(&a), restoreRank(&b)), a.Key.Compare(b.Key))
	})
	for from := 0; from < len(records); {
		to := from
		for size := 0; to < len(records) && to-from < BatchRecords && size < BatchBytes; to++ {
			size += len(records[to].Raw)
		}
		b := whole
		b.Records, b.Count = records[from:to], to-from
		b.ChainBegun, b.ChainUnfinished = from > 0 && chained > 0, to < chained
		batches, from = append(batches, b), to
	}
	return batches, all - len(records)
}

// restoreRank orders the records of a key. A list or a stream comes first, because it is
// restored only into an empty key. Its heads precede its chunks, because Redis commands remove
// chunks that have no head.
func restoreRank(r *Record) int {
	switch {
	case r.Key.Kind == 0:
		return 3
	case !IsChain(r.Key) || !r.Record.Shows(0):
		return 4
	case r.Key.Item == chunklist.HeadName:
		return 0
	case strings.HasSuffix(r.Key.Item, chunklist.HeadName): // a consumer group
		return 1
	}
	return 2
}
