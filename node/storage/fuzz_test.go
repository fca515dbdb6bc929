package storage

import (
	"testing"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// FuzzPayloads fuzzes the decoders of the store's entries.
func FuzzPayloads(f *testing.F) {
	var tree merkle.Tree
	tree.Apply(merkle.Added(merkle.ID{}, 7, 0xfeed))
	record := kv.Record{NMax: 3}
	wiretest.Fuzz(f,
		wiretest.Decoder(decodeMissed, make([]byte, 9)),
		wiretest.Decoder(decodeJournalMark, []byte{1}),
		wiretest.Decoder(decodeItems),
		wiretest.Decoder(decodeChange, kv.AppendLocal(nil, record)),
		wiretest.Decoder(decodeDigested),
		wiretest.Of(decodeSeq, encodeSeq, 300),
		wiretest.Decoder(func(b []byte) (uint64, error) {
			lastEntry, _, err := decodePage(b)
			return lastEntry, err
		}, merkle.AppendTree([]byte{1}, &tree)),
		wiretest.Decoder(func(b []byte) (uint64, error) {
			_, _ = decodeIndexMark(b)
			_, starts, err := parseStarts(b)
			return starts, err
		}),
	)
}
