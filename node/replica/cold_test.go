package replica

import (
	"errors"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/vclock"
)

// coldEngine has none of its data in memory.
type coldEngine struct{ engine.Engine }

func (coldEngine) GetNow([]byte) ([]byte, error) { return nil, engine.ErrWouldBlock }

func TestReadLoopNeverWaitsForTheDisk(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	hash, field := kv.Key{Bucket: "b", Name: "h"}, message.Item{Kind: kv.ItemHash, Name: "f"}
	author := kv.Author{N: 3, Session: 1, Mint: func() vclock.Actor { return 7 }, Stamp: r.clock.Stamp()}
	rec, _, err := author.Apply(key, &kv.Op{Verb: kv.VerbSet, Value: []byte("v")}, kv.Record{})
	err = errors.Join(err, r.put(message.StoreRequest{}, rec), r.put(message.StoreRequest{Key: field.Of(hash)}, rec), r.store.Close())
	if err != nil {
		t.Fatal(err)
	}
	r.isCold = true
	r.open(storage.Options{})
	if _, _, ok := r.ReadSettled(r.view.Digest(), r.slotOf(key)); ok {
		t.Error("ReadSettled has read the disk")
	}
	for name, req := range map[string]message.FetchRequest{
		"record": {Key: key},
		"item":   {Key: hash, ItemQuery: &message.ItemQuery{Items: []message.Item{field}}},
		"count":  {Key: hash, ItemQuery: &message.ItemQuery{Counts: message.ItemKinds}},
	} {
		req.Fence = r.fence()
		if _, waits, _ := r.FetchNow(req); !waits {
			t.Errorf("%s: FetchNow has read the disk", name)
		}
		if got, err := r.Fetch(req); err != nil || !got.InSync || got.HasRecord() != (req.Key == key) {
			t.Errorf("%s: Fetch returned %+v, %v", name, got, err)
		}
	}
}
