package message

import (
	"math"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

func anyItem(t *rapid.T) Item {
	return Item{
		Kind: kv.ItemKind(rapid.IntRange(1, int(kv.ItemReceipt)).Draw(t, "kind")),
		Name: string(rapid.SliceOfN(rapid.Byte(), 1, 9).Draw(t, "item")),
	}
}

func anyStamp(t *rapid.T) kv.HLC { return kv.HLC(rapid.Uint64().Draw(t, "stamp")) }

func anyNumber(t *rapid.T) kv.Number {
	return kv.Number{Whole: rapid.Int64().Draw(t, "whole"), Fraction: rapid.SampledFrom([]float64{0, -1.5, 1e300}).Draw(t, "fraction")}
}

func anyPage(t *rapid.T) Page {
	p := Page{More: rapid.Bool().Draw(t, "more"), DigestMatch: rapid.Bool().Draw(t, "alike")}
	for range rapid.IntRange(0, 3).Draw(t, "names") {
		p.Names, p.Records = append(p.Names, anyText(t)), append(p.Records, anyRecord(t))
	}
	return p
}

// itemMessages holds generators for the messages that are sent only to nodes which support collections (sets,
// hashes, and so on).
var itemMessages = map[string]func(*rapid.T) encodable{
	"fetch-request": func(t *rapid.T) encodable {
		return FetchRequest{Fence: anyFence(t), Key: anyKey(t), ItemQuery: &ItemQuery{
			Clock: anyStamp(t), Items: anyList(t, anyItem), Ranges: anyList(t, func(t *rapid.T) Range {
				r := Range{Kind: anyItem(t).Kind, From: anyText(t), To: anyText(t), Digest: 9}
				r.Limit, r.RandomStart = rapid.IntRange(0, MaxRange).Draw(t, "limit"), rapid.Uint32().Draw(t, "any")
				return r
			}),
			Counts: anyList(t, func(t *rapid.T) kv.ItemKind { return anyItem(t).Kind }), CountIfEmpty: rapid.Bool().Draw(t, "if none"),
			Scores: rapid.SampledFrom([]*kv.Scores{
				nil, {From: math.Inf(-1), To: 1.5, Limit: 10}, {To: 3, Reverse: true, Skip: 7, After: &kv.Place{Score: -2, Name: "ann"}},
			}).Draw(t, "scores"),
		}}
	},
	"fetch-reply": func(t *rapid.T) encodable {
		return FetchReply{Record: anyRecord(t), InSync: rapid.Bool().Draw(t, "standing"), Reap: 9, ItemResult: &ItemResult{
			Clock: anyStamp(t), Items: anyList(t, anyRecord), Pages: anyList(t, anyPage),
			Counts: anyList(t, func(t *rapid.T) ItemCount {
				return ItemCount{Known: true, Items: kv.Items{Records: rapid.Uint64().Draw(t, "records"), Last: anyStamp(t)}}
			}),
			Places:     anyList(t, func(t *rapid.T) kv.Place { return kv.Place{Score: rapid.Float64().Draw(t, "score"), Name: anyText(t)} }),
			MorePlaces: rapid.Bool().Draw(t, "more places"), ScoreCount: rapid.Uint64().Draw(t, "within"), HasScoreCount: true,
		}}
	},
	"store-request": func(t *rapid.T) encodable {
		return StoreRequest{Fence: anyFence(t), Key: anyKey(t), Record: anyBytes(t), Extra: &StoreExtra{
			Clock: anyStamp(t), ExclusiveDots: anyList(t, anyDot), Records: anyList(t, func(t *rapid.T) EncodedRecord {
				item := anyItem(t)
				return EncodedRecord{Key: item.Of(anyKey(t)), Record: anyBytes(t)}
			}),
		}}
	},
	"forward-request": func(t *rapid.T) encodable {
		op := func(t *rapid.T) Op {
			return Op{
				Verb: Verb(rapid.IntRange(1, int(VerbSettle)).Draw(t, "verb")), Item: anyItem(t), Value: anyBytes(t), ContentType: anyText(t),
				Meta: anyMeta(t), Exclusive: rapid.Bool().Draw(t, "exclusive"), Amount: anyNumber(t), Ends: rapid.Int64().Draw(t, "ends"),
			}
		}
		return ForwardRequest{Fence: anyFence(t), Clock: anyStamp(t), Put: Put{
			Key: anyKey(t), Options: anyOptions(t), Value: []byte{}, WriteID: anyWriteID(t), Ops: append(anyList(t, op), op(t)),
		}}
	},
	"put-done": func(t *rapid.T) encodable {
		done := func(t *rapid.T) OpDone { return OpDone{Was: rapid.Bool().Draw(t, "was"), Number: anyNumber(t)} }
		return PutResult{
			Token: vclock.Token{Seen: anyClock(t)}, WriteID: anyWriteID(t), Ops: append(anyList(t, done), done(t)),
			Expiry: rapid.Int64().Draw(t, "ends"),
		}
	},
}

func TestItemMessagesRoundTrip(t *testing.T) {
	for name, draw := range itemMessages {
		t.Run(name, func(t *testing.T) {
			rapid.Check(t, func(t *rapid.T) {
				m := draw(t)
				b := m.Append(nil)
				got, err := decoders[name](b)
				if err != nil || !reflect.DeepEqual(got, m) {
					t.Fatalf("%+v, %v\nwant\n%+v", got, err, m)
				}
				if got, err := decoders[name](append(b, 0)); err == nil {
					t.Fatalf("a message with a trailing byte decodes to %+v", got)
				}
			})
		})
	}
}
