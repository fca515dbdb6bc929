package replica

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

func (r *testReplica) listNames(n int) (string, message.ListReply) {
	r.tb.Helper()
	got, err := r.Names(message.ListRequest{Fence: r.fence(), Bucket: "b", N: n, Limit: 100, At: kv.HLC(0).Next(time.Unix(2, 0))})
	if err != nil {
		r.tb.Fatal(err)
	}
	var b strings.Builder
	for _, s := range got.Names {
		fmt.Fprintf(&b, "%s:%d", s.Name, s.Values)
		for _, kind := range []kv.ItemKind{kv.ItemSet, kv.ItemHash, kv.ItemZSet, kv.ItemReceipt} {
			if s.Has(kind) {
				fmt.Fprintf(&b, "+%v", kind)
			}
		}
		b.WriteByte(' ')
	}
	return strings.TrimSpace(b.String()), got
}

func TestNames(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	one, _ := withValue(kv.Record{}, 1, "v", 3)
	two, _ := withValue(one, 2, "w", 3)
	at := func(name string) kv.Key { return kv.Key{Bucket: "b", Name: name} }
	for k, rec := range map[kv.Key]kv.Record{
		at("one"): one, at("two"): two, at("set").Of(kv.ItemSet, "i"): one, at("both"): one, at("both").Of(kv.ItemHash, "i"): one,
		at("both").Of(kv.ItemReceipt, "i"): one, {Bucket: "other", Name: "x"}: one,
	} {
		if err := r.put(message.StoreRequest{Key: k}, rec); err != nil {
			t.Fatal(err)
		}
	}
	got, reply := r.listNames(3)
	if got != "both:1+hash one:1 set:0+set two:2" || reply.More || len(reply.OutOfSync) > 0 {
		t.Errorf("%s, %+v", got, reply)
	}
	page, err := r.Names(message.ListRequest{Fence: r.fence(), Bucket: "b", N: 3, Limit: 2, After: "both"})
	if err != nil || !page.More || len(page.Names) != 2 || page.Names[1].Name != "set" {
		t.Errorf("%+v, %v", page, err)
	}
	r.fake.set(func() { r.fake.behind = true })
	if _, reply := r.listNames(3); len(reply.OutOfSync) != r.view.Partitions() {
		t.Errorf("stale partitions: got %v, want all", reply.OutOfSync)
	}
	r.fake.set(func() { r.fake.unregistered = true })
	_, err = r.Names(message.ListRequest{Fence: r.fence(), Bucket: "b", N: 3, Limit: 2})
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeNotReady {
		t.Error(err)
	}
	_, err = r.Names(message.ListRequest{Bucket: "b", N: 3, Limit: 2})
	if _, ok := errors.AsType[*message.StaleViewError](err); !ok {
		t.Error(err)
	}
}

func TestNamesWithRecordsEndAtAPage(t *testing.T) {
	const keys = pageBytes/kv.InlineLimit + 10
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, strings.Repeat("v", kv.InlineLimit), 3)
	for i := range keys {
		if err := r.put(message.StoreRequest{Key: kv.Key{Bucket: "b", Name: fmt.Sprint("k", i)}}, rec); err != nil {
			t.Fatal(err)
		}
	}
	req := message.ListRequest{Fence: r.fence(), Bucket: "b", N: 3, Limit: message.MaxList, Detail: message.DetailValues}
	first, err := r.Names(req)
	record := string(kv.AppendRecord(nil, rec))
	if want := pageBytes/len(record) + 1; err != nil || !first.More || len(first.Names) != want || first.Names[0].Record != record {
		t.Fatalf("got %d names, more: %v, %v; want %d with their records, and more", len(first.Names), first.More, err, want)
	}
	req.After = first.Names[len(first.Names)-1].Name
	if rest, err := r.Names(req); err != nil || rest.More || len(first.Names)+len(rest.Names) != keys {
		t.Errorf("got %d and %d names, %v; want %d in all", len(first.Names), len(rest.Names), err, keys)
	}
}

// A node lists only the keys for which it is among the first n replicas, where n comes from the request.
func TestNamesListsOwnedKeys(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	want := map[int][]string{}
	for i := range 20 {
		k := kv.Key{Bucket: "b", Name: string(rune('a' + i))}
		if err := r.put(message.StoreRequest{Key: k}, rec); err != nil {
			t.Fatal(err)
		}
		for n := 1; n <= 3; n++ {
			if r.view.Owns(self, r.view.Partition(k.Hash()), n) {
				want[n] = append(want[n], k.Name+":1")
			}
		}
	}
	for n := 1; n <= 3; n++ {
		if got, _ := r.listNames(n); !slices.Equal(strings.Fields(got), want[n]) {
			t.Errorf("n=%d: %s, want %v", n, got, want[n])
		}
	}
}

// If a record is corrupt or missing, a listing must mark its Merkle tree leaf as damaged and report the
// partition as stale.
func TestNamesWithDamagedRecord(t *testing.T) {
	for _, hidden := range []bool{false, true} {
		r := newTestReplica(t, storage.Options{})
		rec, _ := withValue(kv.Record{}, 1, "v", 3)
		if err := r.put(message.StoreRequest{}, rec); err != nil {
			t.Fatal(err)
		}
		r.corruptRecord(key, hidden)
		for range 2 {
			_, reply := r.listNames(3)
			if p := r.view.Partition(key.Hash()); !slices.Equal(reply.OutOfSync, []uint16{uint16(p)}) || !r.fake.IsSuspect(uint16(p), key.Leaf()) {
				t.Errorf("hidden %v: %+v", hidden, reply)
			}
		}
	}
}
