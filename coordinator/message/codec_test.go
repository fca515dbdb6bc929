package message

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// encodable is a message that can be sent between nodes.
type encodable interface{ Append(dst []byte) []byte }

// decoders maps the name of each message to its decoder.
var decoders = map[string]func([]byte) (encodable, error){
	"fetch-request":   func(b []byte) (encodable, error) { return DecodeFetchRequest(b) },
	"fetch-reply":     func(b []byte) (encodable, error) { return DecodeFetchReply(b) },
	"fetch-same":      func(b []byte) (encodable, error) { return DecodeFetchReply(b) },
	"fetch-unless":    func(b []byte) (encodable, error) { return DecodeConditionalFetch(b) },
	"store-request":   func(b []byte) (encodable, error) { return DecodeStoreRequest(b) },
	"value-request":   func(b []byte) (encodable, error) { return DecodeValueRequest(b) },
	"forward-request": func(b []byte) (encodable, error) { return DecodeForwardRequest(b) },
	"put-done":        func(b []byte) (encodable, error) { return DecodePutResult(b) },
}

func dot(actor vclock.Actor, counter uint64) vclock.Dot {
	return vclock.Dot{Actor: actor, Counter: counter}
}

// goldenMessages returns, by name, the messages whose encodings are pinned in testdata.
func goldenMessages() map[string]encodable {
	id := kv.NewWriteID(time.UnixMilli(1_700_000_000_123), func() uint64 { return 0x1234 })
	record := kv.Record{NMax: 3}
	record.Clock = vclock.Clock{dot(3, 300)}
	record.Live = []kv.Version{{Dot: dot(3, 300), Value: kv.Sibling{
		Kind: kv.KindValue, N: 3, Stamp: 0x018bcfe5687b0000, Length: 5, Checksum: kv.Checksum([]byte("hello")), Inline: []byte("hello"),
	}}}
	fence := Fence{Digest: 0x0102030405060708, Full: []byte{}}
	token := vclock.Token{Seen: vclock.Clock{dot(1, 2)}, Floor: vclock.Clock{dot(1, 2), dot(3, 300)}}
	return map[string]encodable{
		"fetch-request": FetchRequest{Fence: Fence{Digest: 1, Full: []byte("view")}, Key: key, Fallback: true, Reap: 300},
		"fetch-reply":   FetchReply{Record: record, InSync: true, Reap: 9},
		"fetch-same":    FetchReply{Same: true, InSync: true, Reap: 9},
		"fetch-unless":  ConditionalFetch{FetchRequest{Fence: fence, Key: key, Reap: 300, KnownDigest: 0xfeed}},
		"store-request": StoreRequest{
			Fence: fence, Key: key, Target: 0xfeed, Durability: DurabilityAsync, Reap: 9,
			Record: kv.AppendRecord(nil, record), Blobs: []kv.Blob{{Dot: dot(1, 2), Data: []byte("blob")}},
		},
		"value-request": ValueRequest{Fence: fence, Key: key, Fallback: true, Dot: dot(1, 2), Length: 1 << 20, Checksum: 0xfeed},
		"forward-request": ForwardRequest{
			Fence: fence, FallbackFor: 0xfeed, IsFirstAttempt: true,
			Put: Put{
				Key: key, Value: []byte("hello"), ContentType: "text/plain", Meta: []kv.Meta{{Name: "color", Value: "red"}, {Name: "size"}},
				Options: Options{
					N: 3, R: quorum.Exactly(2), W: quorum.All, Sloppy: true, Timeout: 2 * time.Second, Durability: DurabilitySync, Hedge: HedgeAll,
				},
				Token: token, WriteID: id, Overwrite: true, TTL: 90 * time.Second,
				Condition: Condition{IfMatch: []uint64{}, IfNoneMatch: []uint64{1, 2}, IfAbsent: true},
			},
		},
		"put-done": PutResult{
			Token: token, Dot: dot(3, 300), ETag: 0xfeed, Siblings: 2, Acked: []string{"n1", "n2"}, Hinted: []string{"n4 for n3"}, WriteID: id,
		},
	}
}

// TestGolden pins the bytes of message version 1, which nodes of different releases exchange. If it fails,
// the format has changed. Such a change needs a new version byte, and nodes must keep supporting the old
// version during a rolling upgrade.
func TestGolden(t *testing.T) {
	cases := goldenCases()
	for name, m := range goldenMessages() {
		cases[name] = goldenCase{m, decoders[name]}
	}
	for name, c := range cases {
		m, file := c.want, filepath.Join("testdata", name+".v1.hex")
		if *update {
			if err := os.WriteFile(file, []byte(hex.EncodeToString(m.Append(nil))+"\n"), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		want, err := hex.DecodeString(strings.TrimSpace(string(text)))
		if err != nil {
			t.Fatal(err)
		}
		if got := m.Append(nil); !bytes.Equal(got, want) {
			t.Errorf("%s encodes to\n%x\nwant\n%x", name, got, want)
		}
		if got, err := c.decode(want); err != nil || !reflect.DeepEqual(got, m) {
			t.Errorf("%s decodes to\n%+v, %v\nwant\n%+v", name, got, err, m)
		}
	}
}

// The generators below return messages in their decoded form, so that a round trip compares equal.

func anyFence(t *rapid.T) Fence {
	return Fence{Digest: rapid.Uint64().Draw(t, "digest"), Full: rapid.SliceOfN(rapid.Byte(), 0, 9).Draw(t, "full")}
}

func anyKey(t *rapid.T) kv.Key {
	return kv.Key{
		Bucket: rapid.StringMatching(`[A-Za-z0-9_-]{1,9}`).Draw(t, "bucket"),
		Name:   string(rapid.SliceOfN(rapid.Byte(), 1, 9).Draw(t, "name")),
	}
}

func anyDot(t *rapid.T) vclock.Dot {
	return dot(vclock.Actor(rapid.Uint64Min(1).Draw(t, "actor")), rapid.Uint64Min(1).Draw(t, "counter"))
}

func anyClock(t *rapid.T) vclock.Clock {
	var c vclock.Clock
	for range rapid.IntRange(0, 3).Draw(t, "actors") {
		c = c.With(anyDot(t))
	}
	return c
}

func anyText(t *rapid.T) string { return rapid.StringN(0, 9, -1).Draw(t, "text") }

func anyBytes(t *rapid.T) []byte { return rapid.SliceOfN(rapid.Byte(), 0, 9).Draw(t, "bytes") }

func anyWriteID(t *rapid.T) kv.WriteID {
	if rapid.Bool().Draw(t, "no id") {
		return kv.WriteID{}
	}
	issued := time.UnixMilli(rapid.Int64Range(0, 1<<40).Draw(t, "issued"))
	return kv.NewWriteID(issued, func() uint64 { return rapid.Uint64().Draw(t, "random") })
}

func anyRecord(t *rapid.T) kv.Record {
	var r kv.Record
	for range rapid.IntRange(0, 3).Draw(t, "writes") {
		s := kv.ValueOf(anyBytes(t))
		if rapid.Bool().Draw(t, "tombstone") {
			s = kv.ValueOf(nil)
			s.Kind = kv.KindTombstone
		}
		s.N, s.Stamp = 3, r.LatestStamp().Next(time.UnixMilli(1))
		s.Inline = append([]byte{}, s.Inline...)
		r, _ = r.Put(s, nil, 1, func() vclock.Actor { return anyDot(t).Actor }, time.Time{})
	}
	r.Mine = kv.Mine{}
	return r
}

func anyOptions(t *rapid.T) Options {
	count := func(name string) quorum.Count {
		return rapid.SampledFrom([]quorum.Count{
			{}, quorum.One, quorum.Quorum, quorum.All, quorum.Exactly(2), quorum.Exactly(kv.MaxN), quorum.EachQuorum, quorum.LocalQuorumIn("a"),
		}).Draw(t, name)
	}
	return Options{
		N: rapid.IntRange(1, kv.MaxN).Draw(t, "n"), R: count("r"), W: count("w"), Sloppy: rapid.Bool().Draw(t, "sloppy"),
		Timeout:    time.Duration(rapid.Int64Min(0).Draw(t, "timeout")),
		Durability: Durability(rapid.IntRange(0, 2).Draw(t, "durability")), Hedge: Hedge(rapid.IntRange(0, 2).Draw(t, "hedge")),
	}
}

func anyCondition(t *rapid.T) Condition {
	tags := rapid.OneOf(rapid.Just([]uint64(nil)), rapid.SliceOfN(rapid.Uint64(), 0, 3))
	return Condition{
		IfMatch: tags.Draw(t, "if-match"), IfMatchAny: rapid.Bool().Draw(t, "*"),
		IfNoneMatch: tags.Draw(t, "if-none-match"), IfAbsent: rapid.Bool().Draw(t, "absent"),
	}
}

func anyList[T any](t *rapid.T, item func(*rapid.T) T) []T {
	var list []T //nolint:prealloc // an empty list must be nil
	for range rapid.IntRange(0, 3).Draw(t, "items") {
		list = append(list, item(t))
	}
	return list
}

func anyMeta(t *rapid.T) []kv.Meta {
	list := anyList(t, func(t *rapid.T) kv.Meta { return kv.Meta{Name: anyText(t), Value: anyText(t)} })
	slices.SortFunc(list, kv.CompareMeta)
	return slices.CompactFunc(list, func(a, b kv.Meta) bool { return a.Name == b.Name })
}

var anyMessage = map[string]func(*rapid.T) encodable{
	"fetch-request": func(t *rapid.T) encodable {
		return FetchRequest{
			Fence: anyFence(t), Key: anyKey(t), Fallback: rapid.Bool().Draw(t, "fallback"),
			Reap: rapid.Uint64().Draw(t, "reap"),
		}
	},
	"fetch-reply": func(t *rapid.T) encodable {
		return FetchReply{Record: anyRecord(t), InSync: rapid.Bool().Draw(t, "standing"), Reap: rapid.Uint64().Draw(t, "reap")}
	},
	"fetch-same": func(t *rapid.T) encodable {
		return FetchReply{Same: true, InSync: rapid.Bool().Draw(t, "standing"), Reap: rapid.Uint64().Draw(t, "reap")}
	},
	"fetch-unless": func(t *rapid.T) encodable {
		return ConditionalFetch{FetchRequest{Fence: anyFence(t), Key: anyKey(t), KnownDigest: rapid.Uint64().Draw(t, "known")}}
	},
	"store-request": func(t *rapid.T) encodable {
		return StoreRequest{
			Fence: anyFence(t), Key: anyKey(t), Target: kv.NodeID(rapid.Uint64().Draw(t, "target")), Reap: rapid.Uint64().Draw(t, "reap"),
			Record: anyBytes(t), Blobs: anyList(t, func(t *rapid.T) kv.Blob { return kv.Blob{Dot: anyDot(t), Data: anyBytes(t)} }),
		}
	},
	"value-request": func(t *rapid.T) encodable {
		return ValueRequest{
			Fence: anyFence(t), Key: anyKey(t), Fallback: rapid.Bool().Draw(t, "fallback"), Dot: anyDot(t),
			Length: rapid.Uint64().Draw(t, "length"), Checksum: rapid.Uint64().Draw(t, "checksum"),
		}
	},
	"forward-request": func(t *rapid.T) encodable {
		tombstone, value := rapid.Bool().Draw(t, "tombstone"), anyBytes(t)
		ttl := time.Duration(rapid.Int64Range(0, int64(MaxTTL)).Draw(t, "ttl"))
		if tombstone {
			value, ttl = []byte{}, 0
		}
		attempts := anyList(t, func(t *rapid.T) vclock.Attempt {
			return vclock.Attempt{WriteID: anyWriteID(t), Dot: vclock.Dot{Actor: 7, Counter: 300}}
		})
		return ForwardRequest{
			Fence: anyFence(t), FallbackFor: kv.NodeID(rapid.Uint64().Draw(t, "for")), IsFirstAttempt: rapid.Bool().Draw(t, "fresh"),
			Put: Put{
				Key: anyKey(t), Options: anyOptions(t), Tombstone: tombstone, Value: value, TTL: ttl,
				ContentType: anyText(t), Meta: anyMeta(t), Token: vclock.Token{Seen: anyClock(t), Floor: anyClock(t), Attempts: attempts},
				Overwrite: rapid.Bool().Draw(t, "overwrite"), WriteID: anyWriteID(t), Condition: anyCondition(t),
			},
		}
	},
	"put-done": func(t *rapid.T) encodable {
		return PutResult{
			Token: vclock.Token{Seen: anyClock(t), Floor: anyClock(t)}, Dot: anyDot(t), ETag: rapid.Uint64().Draw(t, "etag"),
			Siblings: rapid.IntRange(0, 100).Draw(t, "siblings"), WriteID: anyWriteID(t),
			Acked: anyList(t, anyText), Hinted: anyList(t, anyText),
		}
	},
}

func TestMessagesRoundTrip(t *testing.T) {
	for name, draw := range anyMessage {
		t.Run(name, func(t *testing.T) {
			rapid.Check(t, func(t *rapid.T) {
				m := draw(t)
				b := m.Append([]byte("before"))
				got, err := decoders[name](bytes.TrimPrefix(b, []byte("before")))
				if err != nil || !reflect.DeepEqual(got, m) {
					t.Fatalf("%+v, %v\nwant\n%+v", got, err, m)
				}
				cut := rapid.IntRange(6, len(b)-1).Draw(t, "cut")
				if got, err := decoders[name](b[6:cut]); err == nil {
					t.Fatalf("%d of %d bytes decode to %+v", cut-6, len(b)-6, got)
				}
				if got, err := decoders[name](append(b[6:], 0)); err == nil {
					t.Fatalf("a message with a trailing byte decodes to %+v", got)
				}
			})
		})
	}
}

// A forwarded write can carry the additional replication factors that apply while a bucket's n changes. They
// must survive encoding, whether or not the write has operations.
func TestForwardCarriesFactors(t *testing.T) {
	good, _ := goldenMessages()["forward-request"].(ForwardRequest)
	good.Factors = 20
	mutation := good
	mutation.Put.Value, mutation.Clock, mutation.Put.Ops = []byte{}, 7, []Op{{Verb: VerbSet, Value: []byte("v")}}
	for _, want := range []ForwardRequest{good, mutation} {
		if got, err := DecodeForwardRequest(want.Append(nil)); err != nil || !reflect.DeepEqual(got.Factors, want.Factors) ||
			len(got.Put.Ops) != len(want.Put.Ops) || got.Clock != want.Clock {
			t.Errorf("%+v, %v", got, err)
		}
	}
}

// The decoder rejects malformed forwarded writes.
func TestMalformedForwardIsRejected(t *testing.T) {
	good, ok := goldenMessages()["forward-request"].(ForwardRequest)
	if !ok {
		t.Fatal("the golden forward-request is missing")
	}
	bad := func(change func(*ForwardRequest)) []byte {
		r := good
		change(&r)
		return r.Append(nil)
	}
	unsorted := []kv.Meta{{Name: "b"}, {Name: "a"}}
	for name, b := range map[string][]byte{
		"another version": append([]byte{2}, good.Append(nil)[1:]...),
		"no key":          bad(func(r *ForwardRequest) { r.Put.Key.Name = "" }),
		"bad bucket":      bad(func(r *ForwardRequest) { r.Put.Key.Bucket = "a/b" }),
		"n=0":             bad(func(r *ForwardRequest) { r.Put.N = 0 }),
		"n=17":            bad(func(r *ForwardRequest) { r.Put.N = 17 }),
		"w=17":            bad(func(r *ForwardRequest) { r.Put.W = quorum.Exactly(17) }),
		"w=0":             bad(func(r *ForwardRequest) { r.Put.W = quorum.Exactly(0) }),
		"time":            bad(func(r *ForwardRequest) { r.Put.Timeout = -1 }),
		"durability":      bad(func(r *ForwardRequest) { r.Put.Durability = 3 }),
		"hedge":           bad(func(r *ForwardRequest) { r.Put.Hedge = 3 }),
		"tombstone":       bad(func(r *ForwardRequest) { r.Put.Tombstone = true }),
		"meta":            bad(func(r *ForwardRequest) { r.Put.Meta = unsorted }),
		"seen":            bad(func(r *ForwardRequest) { r.Put.Token.Seen = vclock.Clock{dot(2, 1), dot(1, 1)} }),
	} {
		if got, err := DecodeForwardRequest(b); err == nil {
			t.Errorf("%s: decodes to %+v", name, got)
		}
	}
}

func TestErrorsRoundTrip(t *testing.T) {
	view := coordtest.View(t, coordtest.Layout(t, 1, nil, coordtest.Member(0)))
	clientErr := &kv.Error{
		Code: kv.CodeTimeout, Message: "m", Outcome: kv.Unknown, N: 3, W: 2, Acked: []string{"n1"}, Hinted: []string{"n4 for n2"},
		Failed: []kv.Failure{{Node: "n3", Reason: "r"}}, WriteID: "id", RetryAfter: 1500 * time.Millisecond,
	}
	for _, tt := range []struct {
		name   string
		err    error
		notRun bool
		same   func(error) bool
	}{
		{"stale", fmt.Errorf("wrapped: %w", &StaleViewError{View: view}), true, func(err error) bool {
			var stale *StaleViewError
			return errors.As(err, &stale) && stale.View.Digest() == view.Digest()
		}},
		{"not owner", ErrNotOwner, true, func(err error) bool { return errors.Is(err, ErrNotOwner) }},
		{"blobs", &MissingBlobsError{Dots: []vclock.Dot{dot(1, 2), dot(3, 4)}}, true, func(err error) bool {
			var missing *MissingBlobsError
			return errors.As(err, &missing) && slices.Equal(missing.Dots, []vclock.Dot{dot(1, 2), dot(3, 4)})
		}},
		{"reap", fmt.Errorf("wrapped: %w", &StaleReapError{Number: 300}), true, func(err error) bool {
			var stale *StaleReapError
			return errors.As(err, &stale) && stale.Number == 300
		}},
		{"client", fmt.Errorf("wrapped: %w", clientErr), false, func(err error) bool {
			var e *kv.Error
			return errors.As(err, &e) && reflect.DeepEqual(e, clientErr)
		}},
		{"other", errors.New("input/output error"), false, func(err error) bool { return err.Error() == "input/output error" }},
	} {
		got := DecodeError(AppendError(nil, tt.err))
		if !tt.same(got) || NotRun(got) != tt.notRun {
			t.Errorf("%s: %v (not run: %v)", tt.name, got, NotRun(got))
		}
		if text := got.Error(); text == "" {
			t.Errorf("%s: the error has no text", tt.name)
		}
	}
	for name, b := range map[string][]byte{
		"nothing": {}, "view": {errorStale, 9}, "dots": {errorBlobs, 1, 2}, "number": {errorReap, 1, 2},
		"no pause": {errorClient}, "json": {errorClient, 0, '{'},
	} {
		if err := DecodeError(b); err == nil || NotRun(err) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// fuzzDecoder checks that a decoder does not panic on any input, and that every message it accepts has
// exactly one encoding.
func fuzzDecoder(f *testing.F, name string) {
	f.Helper()
	f.Add(goldenMessages()[name].Append(nil))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := decoders[name](b)
		if err != nil {
			return
		}
		if again := m.Append(nil); !bytes.Equal(again, b) {
			t.Errorf("%+v decodes from\n%x and encodes to\n%x", m, b, again)
		}
	})
}

func FuzzFetchRequest(f *testing.F) { fuzzDecoder(f, "fetch-request") }

func FuzzFetchReply(f *testing.F) { fuzzDecoder(f, "fetch-reply") }

func FuzzStoreRequest(f *testing.F) { fuzzDecoder(f, "store-request") }

func FuzzValueRequest(f *testing.F) { fuzzDecoder(f, "value-request") }

func FuzzForwardRequest(f *testing.F) { fuzzDecoder(f, "forward-request") }

func FuzzPutDone(f *testing.F) { fuzzDecoder(f, "put-done") }

func FuzzError(f *testing.F) {
	f.Add(AppendError(nil, &StaleViewError{View: coordtest.View(f, coordtest.Layout(f, 1, nil, coordtest.Member(0)))}))
	f.Add(AppendError(nil, &MissingBlobsError{Dots: []vclock.Dot{dot(1, 2)}}))
	f.Add(AppendError(nil, &StaleReapError{Number: 300}))
	f.Add(AppendError(nil, &kv.Error{Code: kv.CodeTimeout, RetryAfter: time.Second}))
	f.Fuzz(func(t *testing.T, b []byte) {
		err := DecodeError(b)
		if err == nil {
			t.Fatal("DecodeError returned nil")
		}
		again := DecodeError(AppendError(nil, err))
		if NotRun(err) && !NotRun(again) {
			t.Errorf("%v loses its not-run mark when it is encoded again: %v", err, again)
		}
	})
}

func TestRunCarriesFactors(t *testing.T) {
	o := Options{N: 3, R: quorum.Quorum, W: quorum.Quorum, Factors: 20}
	want := RunRequest{Procedure: Procedure{Options: o, Key: kv.Key{Bucket: "b", Name: "k"}}, Retry: &RetryInfo{}, Mode: RunAtHome, Origin: 7}
	if got, err := DecodeRunRequest(want.Append(nil)); err != nil || got.Procedure.Options != o || got.Origin != want.Origin {
		t.Errorf("decoded %+v, %v", got, err)
	}
}

func TestRunCarriesTicket(t *testing.T) {
	id := kv.NewWriteID(time.Now(), func() uint64 { return 7 })
	ticket := kv.Ticket{ID: id, EndedBefore: id.Sequence() - 1, Open: []uint64{id.Sequence() - 900, id.Sequence() - 2}}
	p := Procedure{Options: Options{N: 3, R: quorum.Quorum, W: quorum.Quorum}, Key: kv.Key{Bucket: "b", Name: "k"}}
	want := RunRequest{Procedure: p, Retry: &RetryInfo{Ticket: ticket, IsOnlySender: true}, Mode: RunAtHome}
	if got, err := DecodeRunRequest(want.Append(nil)); err != nil || !reflect.DeepEqual(got.Retry, want.Retry) {
		t.Errorf("decoded %+v, %v", got.Retry, err)
	}
}

// A put for a home is sent without the clock.
func TestForwardedClock(t *testing.T) {
	for want, retry := range map[kv.HLC]*RetryInfo{7: nil, 0: {}} {
		p := Put{Key: kv.Key{Bucket: "b", Name: "k"}, Options: Options{N: 3, R: quorum.One, W: quorum.One, Timeout: time.Second}}
		got, err := DecodeForwardRequest(ForwardRequest{Put: p, Clock: 7, Retry: retry}.Append(nil))
		if err != nil || got.Clock != want {
			t.Errorf("got the clock %d and %v, want %d", got.Clock, err, want)
		}
	}
}
