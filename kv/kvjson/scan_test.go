package kvjson

import (
	"encoding/json"
	"reflect"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// listBackupLines returns lines that together use every field that the scanner reads.
func listBackupLines(tb testing.TB) (lines [][]byte) {
	tb.Helper()
	now := time.UnixMilli(1_700_000_000_000)
	id := kv.WriteID{1, 2, 3}
	key := kv.Key{Bucket: "carts", Name: "ann/1"}
	var r kv.Record
	for i, s := range []kv.Sibling{
		{Kind: kv.KindValue, Length: 1, Inline: []byte("v"), Checksum: kv.Checksum([]byte("v"))},
		{Kind: kv.KindValue, Length: 1 << 20, External: true, ContentType: "text/plain", Expires: now.UnixMilli(), WriteID: id},
		{Kind: kv.KindTombstone},
	} {
		s.N, s.Stamp = 3, kv.HLC(0).Next(now)
		r, _ = r.Put(s, nil, 1, func() vclock.Actor { return vclock.Actor(i + 1) }, time.Time{})
		plain, item := New(key, 7, r).Complete(r), New(key.Of(kv.ItemSet, "a b"), 0, r).Complete(r)
		item.Encoded, item.IDFloor = kv.AppendRecord(nil, r), id.String()
		item.IDs = []IssuedID{{ID: id.String(), Dots: item.Clock}}
		for _, j := range []*Record{plain, item} {
			line, err := json.Marshal(j)
			if err != nil {
				tb.Fatal(err)
			}
			lines = append(lines, append(line, '\n'))
		}
	}
	return lines
}

// A new or reordered field would silently make every line take the slow path.
func TestScannerReadsBackupLines(t *testing.T) {
	for _, line := range listBackupLines(t) {
		s := scanner{rest: string(line)}
		if s.readRecord(new(Record)); s.failed || s.rest != "}\n" {
			t.Errorf("the scanner stops before %q in %s", s.rest, line)
		}
	}
}

func FuzzUnmarshalEqualsJSON(f *testing.F) {
	for _, line := range listBackupLines(f) {
		f.Add(line)
	}
	f.Add([]byte(`{"bucket":"a\u0062","partition":01,"n_max":256,"encoded":""}` + "\n"))
	f.Fuzz(func(t *testing.T, line []byte) {
		var got, want Record
		gotErr, wantErr := Unmarshal(line, &got), json.Unmarshal(line, &want)
		if (gotErr == nil) != (wantErr == nil) || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v (%v), want %+v (%v)", got, gotErr, want, wantErr)
		}
	})
}
