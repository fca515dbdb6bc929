package storage

import (
	"bytes"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A change stores the same bytes whether or not it supplies the record's encoding.
func TestPreEncodedChange(t *testing.T) {
	value := kv.Sibling{Kind: kv.KindValue, N: 3, Length: 3, Inline: []byte("tea")}
	rec, _ := kv.Record{}.Put(value, nil, 7, func() vclock.Actor { return 5 }, time.Time{})
	for _, mine := range []kv.Mine{{}, rec.Mine} {
		rec.Mine = mine
		plain, known := Change{Record: rec}, Change{Record: rec, Encoded: kv.AppendRecord(nil, rec)}
		if got, want := known.encode(), plain.encode(); !bytes.Equal(got, want) {
			t.Errorf("mine %+v: with Encoded:\n%x\nwithout:\n%x", mine, got, want)
		}
	}
}
