package access

import (
	"encoding/hex"
	"testing"

	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/internal/wire/wiretest"
)

func FuzzTable(f *testing.F) {
	b, err := hex.DecodeString(golden)
	if err != nil {
		f.Fatal(err)
	}
	known, err := Decode(b)
	if err != nil {
		f.Fatal(err)
	}
	merged := func(b []byte) (Table, error) {
		table, err := Decode(b)
		return table.Merge(known), err
	}
	wiretest.Fuzz(f,
		wiretest.Message(Decode, known),
		wiretest.Message(merged),
		wiretest.Message(tablesync.Decoder(Decode), tablesync.Word[Table]{Digest: 1, Table: known}),
	)
}
