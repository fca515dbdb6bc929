package kvjson_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"reflect"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/vclock"
)

// anyRecord generates a record from random writes and deletes. It also returns the concatenated contents of
// the record's values.
func anyRecord(t *rapid.T) (r kv.Record, values []byte) {
	actors := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 1))
	mint := func() vclock.Actor { return vclock.Actor(actors.Uint64() | 1) }
	now := time.UnixMilli(1_700_000_000_000)
	data := map[vclock.Dot][]byte{}
	for range rapid.IntRange(1, 6).Draw(t, "writes") {
		value := rapid.SliceOfN(rapid.Byte(), 0, 40).Draw(t, "value")
		s := kv.Sibling{
			Kind: kv.KindValue, N: 3, Stamp: kv.HLC(0).Next(now), Length: uint64(len(value)), Checksum: kv.Checksum(value),
			ContentType: rapid.SampledFrom([]string{"", "text/plain", "\xff"}).Draw(t, "type"), Inline: value,
		}
		if rapid.Bool().Draw(t, "meta") {
			s.Meta = []kv.Meta{{Name: "a", Value: "1"}, {Name: "b", Value: rapid.SampledFrom([]string{"2", "\xfe"}).Draw(t, "text")}}
		}
		switch rapid.IntRange(0, 4).Draw(t, "kind") {
		case 0:
			s = kv.Sibling{Kind: kv.KindTombstone, N: 3, Stamp: s.Stamp}
		case 1:
			s.External, s.Inline = true, nil
		case 2:
			s.Expires, s.WriteID = now.Add(time.Hour).UnixMilli(), kv.NewWriteID(now, actors.Uint64)
		}
		seen := r.Clock
		if rapid.Bool().Draw(t, "beside") {
			seen = nil
		}
		var dot vclock.Dot
		r, dot = r.Put(s, seen, actors.Uint64(), mint, time.Time{})
		data[dot] = value
	}
	if rapid.Bool().Draw(t, "notice") {
		r = r.WithNotice(kv.NewWriteID(now, actors.Uint64))
	}
	if rapid.Bool().Draw(t, "ends") {
		r.Notes = &kv.Notes{Cut: 7}
	}
	for _, v := range r.Live {
		if v.Value.Kind == kv.KindValue {
			values = append(values, data[v.Dot]...)
		}
	}
	return r, values
}

// A record and its values survive a round trip through JSON.
func TestRecordRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		r, values := anyRecord(t)
		key := kv.Key{Bucket: "b", Name: rapid.StringN(1, 5, 20).Draw(t, "name") + "\xff/.."}
		if rapid.Bool().Draw(t, "item") {
			key = key.Of(kv.ItemZSet, "\x00 %")
		}
		line, err := json.Marshal(kvjson.New(key, 5, r).Complete(r))
		if err != nil {
			t.Fatal(err)
		}
		var j kvjson.Record
		if err := json.Unmarshal(line, &j); err != nil {
			t.Fatal(err)
		}
		got, blobs, err := j.Parse(values)
		if err != nil {
			t.Fatalf("%s: %v", line, err)
		}
		if k, err := j.ParseKey(); err != nil || k != key || j.Bytes() != uint64(len(values)) {
			t.Fatalf("key %v, %v, want %v; %d bytes of %d", k, err, key, j.Bytes(), len(values))
		}
		if !bytes.Equal(kv.AppendRecord(nil, got), kv.AppendRecord(nil, r)) {
			t.Fatalf("%s\nread as %+v\nwant %+v", line, got, r)
		}
		for _, b := range blobs {
			i := 0
			for r.Live[i].Dot != b.Dot {
				i++
			}
			if kv.Checksum(b.Data) != r.Live[i].Value.Checksum {
				t.Fatalf("value %v has the wrong content", b.Dot)
			}
		}
	})
}

// Parse rejects a JSON record in which any one field was changed.
func TestParseRejectsChangedFields(t *testing.T) {
	r, _ := kv.Record{}.Put(kv.Sibling{Kind: kv.KindValue, N: 3, Length: 1, Checksum: kv.Checksum([]byte("x")), Inline: []byte("x")},
		nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	whole := kvjson.New(kv.Key{Bucket: "b", Name: "k"}, 0, r).Complete(r)
	if got, _, err := whole.Parse([]byte("x")); err != nil || !reflect.DeepEqual(got.Live, r.Live) {
		t.Fatalf("%+v, %v", got, err)
	}
	for name, change := range map[string]func(*kvjson.Record){
		"clock":   func(j *kvjson.Record) { j.Clock = []kvjson.Dot{{Actor: j.Clock[0].Actor, Counter: 2}} },
		"n_max":   func(j *kvjson.Record) { j.NMax = 5 },
		"hash":    func(j *kvjson.Record) { j.Hash = "0" },
		"actor":   func(j *kvjson.Record) { j.Clock = []kvjson.Dot{{Actor: "seven", Counter: 1}} },
		"length":  func(j *kvjson.Record) { j.Siblings[0].Length = 2 },
		"encoded": func(j *kvjson.Record) { j.Encoded = []byte{9} },
	} {
		j := *whole
		j.Siblings = append([]kvjson.Sibling{}, whole.Siblings...)
		change(&j)
		if _, _, err := j.Parse([]byte("x")); !errors.Is(err, kvjson.ErrRecord) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, _, err := whole.Parse([]byte("y")); !errors.Is(err, kvjson.ErrRecord) {
		t.Errorf("another value: %v", err)
	}
}
