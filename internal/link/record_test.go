package link

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

func newRecord(value []byte) kv.Record {
	r, _ := kv.Record{}.Put(kv.ValueOf(value), nil, 1, func() vclock.Actor { return 77 }, time.Time{})
	return r
}

func TestFilterRefusesRecords(t *testing.T) {
	for want, spoil := range map[string]func(*filter, *kv.Key, *kv.Record){
		"<nil>":               func(*filter, *kv.Key, *kv.Record) {},
		"not in the bucket":   func(_ *filter, k *kv.Key, _ *kv.Record) { k.Bucket = "other" },
		"a receipt never":     func(_ *filter, k *kv.Key, _ *kv.Record) { k.Kind = kv.ItemReceipt },
		"a list never":        func(_ *filter, k *kv.Key, _ *kv.Record) { k.Kind = kv.ItemList },
		"without --types":     func(_ *filter, k *kv.Key, _ *kv.Record) { k.Kind = kv.ItemSet },
		"is a counter":        func(_ *filter, _ *kv.Key, r *kv.Record) { r.Live[0].Value.Kind = kv.KindTotal },
		"has a TTL":           func(f *filter, _ *kv.Key, r *kv.Record) { f.types, r.Live[0].Value.Expires = true, 1 },
		"empty":               func(_ *filter, _ *kv.Key, r *kv.Record) { *r = kv.Record{} },
		"linearizable":        func(_ *filter, _ *kv.Key, r *kv.Record) { r.Home = new(kv.Home) },
		"expired as a whole":  func(f *filter, _ *kv.Key, r *kv.Record) { f.types, r.Notes = true, &kv.Notes{Cut: 1} },
		"check the clocks":    func(_ *filter, _ *kv.Key, r *kv.Record) { r.Notes = &kv.Notes{Cut: 1 << 63} },
		"expiry of a whole":   func(_ *filter, _ *kv.Key, r *kv.Record) { r.Live[0].Value.Kind = kv.KindEnd },
		"in the future":       func(_ *filter, _ *kv.Key, r *kv.Record) { r.Live[0].Value.Stamp = 1 << 63 },
		"checksum":            func(_ *filter, _ *kv.Key, r *kv.Record) { r.Live[0].Value.Checksum++ },
		"invalid large value": func(_ *filter, _ *kv.Key, r *kv.Record) { r.Live[0].Value.External = true },
	} {
		f, key, r := filter{bucket: "b", now: time.Now()}, kv.Key{Bucket: "b", Name: "k"}, newRecord([]byte("v"))
		spoil(&f, &key, &r)
		if err := f.checkRecord(key, r); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func FuzzMessages(f *testing.F) {
	key, methods := kv.Key{Bucket: "b", Name: "k"}, []Method{MethodHeartbeat, MethodOffer, MethodMerge}
	seed := Request{Offers: []Offer{{key, 1}}, Parcels: []kv.Parcel{{Key: key, Record: EncodeRecord(newRecord([]byte("v")))}}}
	for _, m := range methods {
		f.Add(seed.Encode(m))
	}
	f.Add((&MemberRequest{op: opStore, parcels: seed.Parcels}).Append(nil))
	f.Add(Reply{Addresses: []string{"a"}, Results: []Result{{Outcome: Held}}}.Append(nil))
	f.Add(NumberList{{1, numbers{issued: mark{2, []uint64{3}}}}}.Append(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		_, _ = DecodeReply(b)
		_, _ = DecodeMemberRequest(b)
		_, _ = DecodeMemberReply(b)
		_, _ = DecodeNumberList(b)
		readPositions(wire.NewReader(b))
		for _, m := range methods {
			req, err := DecodeRequest(m, b)
			if err != nil {
				continue
			}
			if !bytes.Equal(req.Encode(m), b) {
				t.Errorf("the %s has two encodings", m)
			}
			records, _ := filter{bucket: "b", types: true, now: time.Now()}.checkRequest(req)
			for _, r := range records {
				if _, err := kv.DecodeRecord(EncodeRecord(newRecord(nil).Merge(r))); err != nil {
					t.Errorf("an accepted record damages the stored one: %v", err)
				}
			}
		}
	})
}
