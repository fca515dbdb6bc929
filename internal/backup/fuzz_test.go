package backup_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/wire/wiretest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

func decodeIndex(text []byte) (backup.Index, error) {
	return backup.ReadIndex(bytes.NewReader(text), len(text))
}

// FuzzFiles covers the files of a backup once they are decompressed. A node reads
// packs too, in the body of a restore.
func FuzzFiles(f *testing.F) {
	must := func(b []byte, err error) []byte {
		if err != nil {
			f.Fatal(err)
		}
		return b
	}
	key, value := kv.Key{Bucket: "b", Name: "a key"}, []byte("milk")
	record, _ := kv.Record{}.Put(kv.Sibling{
		Kind: kv.KindValue, N: 3, Stamp: kv.HLC(0).Next(time.Unix(1_700_000_000, 0)), Length: 4, Checksum: kv.Checksum(value), Inline: value,
	}, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	item := kv.Key{Bucket: "b", Name: "s", Kind: kv.ItemSet, Item: "\xff"}
	index := backup.Index{Packs: []backup.Pack{{Name: "p", Records: 2}}, Entries: []backup.Entry{{Key: key, Digest: 1}, {Key: item}}}
	manifest := &backup.Manifest{Parts: make([]backup.Part, 2), Spans: []backup.Span{{First: 0, Last: 1, Index: "i"}}}
	pack := must(backup.AppendRecord(nil, key, 1, record, [][]byte{value}))
	wiretest.Fuzz(f,
		wiretest.Of(decodeIndex, func(x backup.Index) []byte { return must(x.Encode()) }, index),
		wiretest.Decoder(backup.DecodeManifest, must(manifest.Encode())),
		wiretest.Decoder(func(b []byte) (backup.Record, error) {
			return backup.NewReader(bytes.NewReader(b)).NextSent()
		}, backup.AppendSent(nil, key, 1, pack)),
		// A restored record is sent to other replicas, so their decoder must accept it.
		wiretest.Of(func(b []byte) (kv.Record, error) {
			if r, err := backup.NewReader(bytes.NewReader(b)).Next(); err == nil {
				return r.Record, nil
			}
			return kv.DecodeRecord(b)
		}, func(r kv.Record) []byte { return kv.AppendRecord(nil, r) }),
		wiretest.Decoder(func(b []byte) (backup.Record, error) { return backup.NewReader(bytes.NewReader(b)).Next() }, pack),
	)
}
