package message

import (
	"testing"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// FuzzItemsAndHomes fuzzes the decoders of the messages for collections, key listings, scripts and
// linearizable buckets.
func FuzzItemsAndHomes(f *testing.F) {
	plain := goldenMessages()
	fetch, found := goldenMessage[FetchRequest](plain, "fetch-request"), goldenMessage[FetchReply](plain, "fetch-reply")
	store, forward := goldenMessage[StoreRequest](plain, "store-request"), goldenMessage[ForwardRequest](plain, "forward-request")
	done, item := goldenMessage[PutResult](plain, "put-done"), Item{Kind: kv.ItemSet, Name: "milk"}
	retry := &RetryInfo{MayHaveRun: true, EndedBefore: done.WriteID}
	ops := []Op{{Verb: VerbSet, Item: item, Value: []byte("v"), Meta: forward.Put.Meta}, {Verb: VerbExpire, Ends: 5}}
	fetch.ItemQuery = &ItemQuery{
		Items: []Item{item}, Ranges: []Range{{Kind: kv.ItemSet, From: "a", To: "z", Limit: 9}},
		Counts: []kv.ItemKind{kv.ItemSet}, Scores: &kv.Scores{To: 2, Limit: 3, After: &kv.Place{}}, Leaves: 3,
	}
	found.ItemResult = &ItemResult{Items: []kv.Record{found.Record}, Pages: []Page{{Names: []string{"a"}, Records: []kv.Record{found.Record}}}}
	store.Extra = &StoreExtra{Records: []EncodedRecord{{Key: item.Of(key), Record: store.Record}}, ExclusiveDots: []vclock.Dot{dot(1, 2)}}
	forward.Put.Ops, forward.Retry = ops, retry
	done.Ops, done.Kinds = []OpDone{{Was: true}}, []kv.ItemKind{kv.ItemSet}
	wiretest.Fuzz(f,
		wiretest.Message(DecodeFetchRequests, FetchRequests{{fetch}}),
		wiretest.Message(DecodeFetchReplies, FetchReplies{{Same: true, ItemResult: found.ItemResult}}),
		wiretest.Message(DecodeForwardRequest, forward),
		wiretest.Message(DecodePutResult, done),
		wiretest.Message(DecodeFetchReplies, FetchReplies{found}),
		wiretest.Message(DecodeFetchByHome, FetchByHome{fetch}),
		wiretest.Message(DecodeStoreByHome, StoreByHome{store}),
		wiretest.Message(DecodeExactRequest, ExactRequest{FetchRequest: fetch, Retry: *retry}),
		wiretest.Message(DecodeListRequest, ListRequest{Bucket: "b", Prefix: "p", After: "q", N: 3, Limit: 9}),
		wiretest.Message(DecodeListReply, ListReply{More: true, OutOfSync: []uint16{7}, Names: []NameState{{Name: "a"}, {Name: "b"}}}),
		wiretest.Message(DecodeListRequest, ListRequest{Bucket: "b", N: 3, Limit: 9, Detail: DetailItems}),
		wiretest.Message(DecodeListRequest, ListRequest{Bucket: "b", Prefix: "p", N: 3, Limit: 9, ConfirmAbsence: true}),
		wiretest.Message(DecodeListReply, ListReply{Names: []NameState{{Name: "a"}, {Name: "b", Size: 30, Record: "record", Reap: 2}}}),
		wiretest.Message(DecodeRunRequest, RunRequest{
			Procedure: Procedure{Key: key, Options: forward.Put.Options, Body: []byte("body"), ID: done.WriteID}, Retry: retry,
			Mode: RunAtHome, Origin: 3,
		}),
		wiretest.Of(DecodeOps, func(ops []Op) []byte { return AppendOps(nil, ops) }, ops),
		wiretest.Message(DecodeDepositRequest, DepositRequest{ID: done.WriteID, Reply: []byte("job")}),
	)
}

func goldenMessage[M encodable](all map[string]encodable, name string) M {
	m, _ := all[name].(M)
	return m
}
