package message

import (
	"flag"
	"math"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// goldenCase is a message whose encoding is pinned, with its decoder.
type goldenCase struct {
	want   encodable
	decode func([]byte) (encodable, error)
}

func newGoldenCase[M encodable](want M, decode func([]byte) (M, error)) goldenCase {
	return goldenCase{want, func(b []byte) (encodable, error) { return decode(b) }}
}

// goldenCases returns the messages that nodes send in addition to [goldenMessages]. Their files in testdata hold
// encodings that the previous release also uses.
func goldenCases() map[string]goldenCase {
	id := kv.NewWriteID(time.UnixMilli(1_700_000_000_123), func() uint64 { return 0x1234 })
	key := kv.Key{Bucket: "carts", Name: "ann"}
	fence := Fence{Digest: 0x0102030405060708, Full: []byte{}}
	record := kv.Record{NMax: 3}
	record.Clock = vclock.Clock{dot(3, 300)}
	record.Live = []kv.Version{{Dot: dot(3, 300), Value: kv.Sibling{
		Kind: kv.KindValue, N: 3, Stamp: 0x018bcfe5687b0000, Length: 2, Checksum: kv.Checksum([]byte("hi")), Inline: []byte("hi"),
	}}}
	item := Item{Kind: kv.ItemHash, Name: "color"}
	retry := RetryInfo{MayHaveRun: true, EndedBefore: id}
	options := Options{N: 3, R: quorum.Quorum, W: quorum.EachQuorum, Timeout: time.Second, Durability: DurabilitySync, Hedge: HedgeOff}
	fetch := FetchRequest{Fence: fence, Key: key, Reap: 7}
	items := func(u ItemQuery) FetchRequest { return FetchRequest{Fence: fence, Key: key, ItemQuery: &u} }
	store := StoreRequest{Fence: fence, Key: key, Record: kv.AppendRecord(nil, record), Extra: &StoreExtra{
		Clock: 99, Records: []EncodedRecord{{Key: item.Of(key), Record: kv.AppendRecord(nil, record)}}, ExclusiveDots: []vclock.Dot{dot(3, 300)},
	}}
	storeByHome := store
	storeByHome.Epoch = 5 << 32
	leaves := make([]merkle.Node, merkle.Leaves)
	leaves[1] = 0xfeed
	return map[string]goldenCase{
		"run-request": newGoldenCase(RunRequest{
			Fence: fence, Clock: 99, Retry: &retry, Procedure: Procedure{Options: options, Key: key, Body: []byte("body"), ID: id},
			Mode: RunAtHome,
		}, DecodeRunRequest),
		"list-request": newGoldenCase(ListRequest{
			Fence: fence, Bucket: "carts", Prefix: "a", After: "ab", N: 3, Limit: 500, At: 99, LastWriteWins: true,
		}, DecodeListRequest),
		"list-reply": newGoldenCase(ListReply{More: true, OutOfSync: []uint16{4, 300}, Names: []NameState{
			{Name: "ann", Digest: 0xfeed, Presence: Presence{Values: 2}}, {Name: "bob", Digest: 1, Presence: Presence{Items: 6}},
		}}, DecodeListReply),
		"exact-request": newGoldenCase(ExactRequest{FetchRequest: fetch, Retry: retry}, DecodeExactRequest),
		"items-request": newGoldenCase(items(ItemQuery{
			Clock: 99, Items: []Item{item}, Counts: []kv.ItemKind{kv.ItemSet, kv.ItemList}, CountIfEmpty: true,
			Ranges: []Range{{Kind: kv.ItemSet, From: "a", To: "z", Limit: 200, RandomStart: 5, Digest: 0xfeed}},
			Scores: &kv.Scores{From: math.Inf(-1), To: 1.5, Reverse: true, Skip: 7, Limit: 10, After: &kv.Place{Score: -2, Name: "ann"}},
		}), DecodeFetchRequest),
		"items-recent": newGoldenCase(items(ItemQuery{Ranges: []Range{{Kind: kv.ItemList, Limit: 9}}, Recent: true}), DecodeFetchRequest),
		"items-reply": newGoldenCase(FetchReply{Record: record, InSync: true, Reap: 9, ItemResult: &ItemResult{
			Clock: 99, Items: []kv.Record{record, {}},
			Pages:  []Page{{Names: []string{"a"}, Records: []kv.Record{record}, More: true}, {DigestMatch: true}},
			Counts: []ItemCount{{Known: true, Items: kv.Items{Records: 3, Shown: 2, Sum: 0xfeed, Last: 98}}},
			Places: []kv.Place{{Score: 1.5, Name: "ann"}}, MorePlaces: true, ScoreCount: 40, HasScoreCount: true,
		}}, DecodeFetchReply),
		"leaves-request": newGoldenCase(items(ItemQuery{Leaves: 3}), DecodeFetchRequest),
		"leaves-reply":   newGoldenCase(FetchReply{InSync: true, ItemResult: &ItemResult{Leaves: leaves}}, DecodeFetchReply),
		"items-store":    newGoldenCase(store, DecodeStoreRequest),
		"items-forward": newGoldenCase(ForwardRequest{Fence: fence, Clock: 99, Factors: bucket.FactorsOf(5), Retry: &retry, Put: Put{
			Options: options, Key: key, Value: []byte{}, WriteID: id, Precondition: PreconditionKind, Ops: []Op{
				{Verb: VerbSet, Item: item, Value: []byte("red"), ContentType: "text/plain", Meta: []kv.Meta{{Name: "a", Value: "b"}}, Exclusive: true},
				{Verb: VerbAdd, Value: []byte{}, Amount: kv.Number{Whole: -3, Fraction: 0.5}, Whole: true, Ends: 1_700_000_000_000},
			},
		}}, DecodeForwardRequest),
		"items-done": newGoldenCase(PutResult{
			WriteID: id, Acked: []string{"n1"}, Ops: []OpDone{{Was: true, Number: kv.Number{Whole: 4}}}, Expiry: 1_700_000_000_000,
			Kinds: []kv.ItemKind{0, kv.ItemHash},
		}, DecodePutResult),
		"fetch-by-home": newGoldenCase(FetchByHome{
			FetchRequest: FetchRequest{Fence: fence, Key: key, Epoch: 5 << 32, KnownDigest: 0xfeed},
		}, DecodeFetchByHome),
		"store-by-home": newGoldenCase(StoreByHome{StoreRequest: storeByHome}, DecodeStoreByHome),
		"batch-request": newGoldenCase(FetchRequests{
			{FetchRequest: FetchRequest{Fence: fence, Key: key, KnownDigest: 0xfeed}}, {FetchRequest: items(ItemQuery{Items: []Item{item}})},
		}, DecodeFetchRequests),
		"batch-reply": newGoldenCase(FetchReplies{{Same: true, InSync: true}, {Record: record, Reap: 9}}, DecodeFetchReplies),
	}
}

var key = kv.Key{Bucket: "b", Name: "k"}

var update = flag.Bool("update", false, "rewrite the golden files in testdata with the current output")
