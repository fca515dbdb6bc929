package api

import (
	"context"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

func fixedReadKV(g coordinator.GetResult) *fakeKV {
	return &fakeKV{get: func(context.Context, coordinator.Get) (coordinator.GetResult, error) {
		own := g
		own.Values = slices.Clone(g.Values) // handlers convert the times in place
		return own, nil
	}}
}

func TestGetTranslates(t *testing.T) {
	key := kv.Key{Bucket: "b", Name: "k"}
	for _, c := range []struct {
		name, method, target string
		header               []string
		want                 coordinator.Get
	}{
		{"plain", "GET", "/kv/b/k", nil, coordinator.Get{Key: key}},
		{"head", "HEAD", "/kv/b/k", nil, coordinator.Get{Key: key, NoValues: true}},
		{
			"all parameters", "GET", "/kv/b/k?n=5&r=all&w=2&sloppy=true&timeout=2s&sync=true&hedge=all&monotonic=true", nil,
			coordinator.Get{Key: key, Monotonic: true, Options: coordinator.Options{
				N: 5, R: coordinator.All, W: quorum.Exactly(2), Sloppy: true, Timeout: 2 * time.Second,
				Durability: coordinator.DurabilitySync, Hedge: coordinator.HedgeAll,
			}},
		},
		{"floor", "GET", "/kv/b/k", []string{contextHeader(newToken(3, 4))}, coordinator.Get{Key: key, Floor: newClock(3, 4)}},
		{"headers for writes are ignored", "GET", "/kv/b/k", []string{"Content-Encoding: gzip", "Range: bytes=0-1"}, coordinator.Get{Key: key}},
	} {
		t.Run(c.name, func(t *testing.T) {
			store := new(fakeKV)
			n := startServer(t, store)
			if a := n.do(c.method, c.target, "", c.header...); a.status != 200 {
				t.Fatalf("%d %s", a.status, a.body)
			}
			for i := range store.gets {
				store.gets[i].Memory = nil
			}
			if len(store.gets) != 1 || !reflect.DeepEqual(store.gets[0], c.want) {
				t.Errorf("got %+v\nwant %+v", store.gets, c.want)
			}
		})
	}
}

func TestGetResponses(t *testing.T) {
	milk := readResult(newValue(1, "milk", withContentType("text/plain"), withMeta(kv.Meta{Name: "shelf", Value: "3 \xff"})))
	tag := fmt.Sprintf(`"%016x"`, milk.ETag)
	sealed := testKeyring().Seal(milk.Token, "b", "k")
	expiring := readResult(newValue(1, "milk", func(s *kv.Sibling) { s.Expires = 1795341600125 }))
	encoded := readResult(newValue(1, "milk", withMeta(kv.Meta{Name: "Content-Encoding", Value: "gzip"})))
	empty := coordinator.GetResult{}
	deleted := coordinator.GetResult{Deleted: true, Token: newToken(7, 9)}
	// A large value is stored outside its record, so a HEAD request does not fetch its bytes.
	large := readResult(newValue(1, "12345"))
	large.Values[0].Data = nil
	large.Values[0].Value.Length = 5000

	for _, c := range []struct {
		name, method string
		got          coordinator.GetResult
		header       []string
		status       int
		body         string
		want         map[string]string
	}{
		{"value", "GET", milk, nil, 200, "milk", map[string]string{
			"Content-Type": "text/plain", "X-Starling-Meta-Shelf": "3 \xff", "Etag": tag, schema.HeaderContext: sealed, "Content-Length": "4",
			schema.HeaderChecksum: fmt.Sprintf("xxh64:%016x", kv.Checksum([]byte("milk"))), "Last-Modified": "Sun, 22 Nov 2026 10:00:00 GMT",
			"Cache-Control": "no-cache", "Connection": "", "Server": "", "Transfer-Encoding": "",
		}},
		{"expiring", "GET", expiring, nil, 200, "milk", map[string]string{
			schema.HeaderExpires: "2026-11-22T10:00:00.125Z",
		}},
		{"encoded", "GET", encoded, nil, 200, "milk", map[string]string{
			"Content-Encoding": "gzip", "X-Starling-Meta-Content-Encoding": "",
		}},
		{"untyped", "GET", readResult(newValue(1, "milk")), nil, 200, "milk", map[string]string{"Content-Type": "application/octet-stream"}},
		{"empty value", "GET", readResult(newValue(1, "")), nil, 200, "", map[string]string{
			"Content-Length": "0", "Content-Type": "application/octet-stream",
		}},
		{"value and tombstone", "GET", func() coordinator.GetResult { g := milk; g.Deleted = true; return g }(), nil, 200, "milk", nil},
		{"head", "HEAD", large, nil, 200, "", map[string]string{
			"Content-Length": "5000", "Content-Type": "application/octet-stream", schema.HeaderContext: sealed,
		}},
		{"head of an empty value", "HEAD", readResult(newValue(1, "")), nil, 200, "", map[string]string{"Content-Length": "0"}},

		{"unknown key", "GET", empty, nil, 404, "the key has no value", map[string]string{
			schema.HeaderContext: "", "Etag": "", "Cache-Control": "no-cache",
		}},
		{"deleted", "GET", deleted, nil, 404, "the key was deleted", map[string]string{schema.HeaderContext: sealed}},
		{"deleted, head", "HEAD", deleted, nil, 404, "", map[string]string{schema.HeaderContext: sealed}},

		{"If-None-Match matches", "GET", milk, []string{"If-None-Match: " + tag}, 304, "", map[string]string{
			"Etag": tag, schema.HeaderContext: sealed, "Content-Length": "",
		}},
		{"If-None-Match matches weakly", "GET", milk, []string{`If-None-Match: "x", W/` + tag}, 304, "", nil},
		{"If-None-Match *, head", "HEAD", milk, []string{"If-None-Match: *"}, 304, "", nil},
		{"If-None-Match differs", "GET", milk, []string{`If-None-Match: "00000000000000aa"`}, 200, "milk", nil},
		{"If-None-Match *, deleted", "GET", deleted, []string{"If-None-Match: *"}, 404, "deleted", nil},
		{"If-Match matches", "GET", milk, []string{"If-Match: " + tag}, 200, "milk", nil},
		{"If-Match differs", "GET", milk, []string{`If-Match: "00000000000000aa"`}, 412, "precondition", map[string]string{
			schema.HeaderContext: sealed,
		}},
		{"strong comparison", "GET", milk, []string{"If-Match: W/" + tag}, 412, "precondition", nil},
		{"If-Match *, deleted", "GET", deleted, []string{"If-Match: *"}, 404, "deleted", map[string]string{schema.HeaderContext: sealed}},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := startServer(t, fixedReadKV(c.got))
			a := n.do(c.method, "/kv/b/k", "", c.header...)
			if a.status != c.status || !strings.Contains(a.body, c.body) || c.body == "" && a.body != "" {
				t.Fatalf("%d %q", a.status, a.body)
			}
			for name, want := range c.want {
				if got := a.Header.Get(name); got != want {
					t.Errorf("%s: %q, want %q", name, got, want)
				}
			}
		})
	}
}

// Last-Modified is never later than Date, even if the value was written by a node whose clock is ahead.
func TestModifiedBeforeDate(t *testing.T) {
	for _, age := range []time.Duration{-time.Hour, 0, time.Second, time.Hour} {
		written := time.Now().Add(-age)
		v := newValue(1, "milk", func(s *kv.Sibling) { s.Stamp = kv.HLC(0).Next(written) })
		a := startServer(t, fixedReadKV(readResult(v))).do("GET", "/kv/b/k", "")
		date, err := http.ParseTime(a.Header.Get("Date"))
		if err != nil {
			t.Fatal(err)
		}
		modified, err := http.ParseTime(a.Header.Get("Last-Modified"))
		if err != nil || modified.After(date) || age == time.Hour && written.Sub(modified) >= time.Second {
			t.Errorf("written %v ago: modified %v, date %v, %v", age, modified, date, err)
		}
	}
}

// The context token of a response is decoded unchanged in the next request.
func TestContextRoundTrips(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store)
	a := n.do("GET", "/kv/b/k", "")
	n.do("PUT", "/kv/b/k", "bread", schema.HeaderContext+": "+a.Header.Get(schema.HeaderContext))
	if want := newToken(7, 9); !reflect.DeepEqual(store.puts[0].Token, want) {
		t.Errorf("token %+v, want %+v", store.puts[0].Token, want)
	}
}

// A context token of nearly 64 KiB fits into a request together with the longest key and the largest
// metadata.
func TestLargestContext(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store)
	var big vclock.Token
	for actor := uint64(1); actor <= 4_900; actor++ { // each version vector entry takes 10 bytes, or about 13 in the token's text form
		big.Seen = append(big.Seen, newClock(actor, 1)...)
		big.Floor = append(big.Floor, newClock(actor, 1)...)
	}
	sealed := testKeyring().Seal(big, "b", strings.Repeat("\xff", kv.MaxKeyBytes))
	if len(sealed) < 65_300 || len(sealed) > 64<<10 {
		t.Fatalf("the context has %d bytes", len(sealed))
	}
	w := n.dial()
	for range 2 {
		w.send(formatRequest("PUT", "/kv/b/"+strings.Repeat("%FF", kv.MaxKeyBytes), schema.HeaderContext+": "+sealed,
			"X-Starling-Meta-A: "+strings.Repeat("m", metaLimit-1), "Content-Length: 4") + "milk")
		if a := w.readResponse("PUT"); a.status != 204 {
			t.Fatalf("%d %s", a.status, a.body)
		}
	}
	if !reflect.DeepEqual(store.puts[1].Token, big) || string(store.puts[1].Value) != "milk" {
		t.Error("the token or the value was changed")
	}
	w.send("GET /" + strings.Repeat("x", headLimit))
	if a := w.readResponse("GET"); a.status != 431 {
		t.Errorf("over the limit: %d", a.status)
	}
}

func TestListTranslates(t *testing.T) {
	for _, tt := range []struct {
		target string
		want   coordinator.List
	}{
		{"/kv/b", coordinator.List{Bucket: "b"}},
		{
			"/kv/b?prefix=a%2Fb&after=a%2Fb%ff&limit=10&siblings=true&n=5&r=all&timeout=2s",
			coordinator.List{
				Bucket: "b", Prefix: "a/b", After: "a/b\xff", Limit: 10, Siblings: true, ConfirmAbsence: true,
				Options: coordinator.Options{N: 5, R: coordinator.All, Timeout: 2 * time.Second},
			},
		},
	} {
		var got coordinator.List
		n := startServer(t, &fakeKV{list: func(_ context.Context, l coordinator.List) (coordinator.ListResult, error) {
			got = l
			return coordinator.ListResult{}, nil
		}})
		if a := n.do("GET", tt.target, ""); a.status != 200 || strings.TrimSpace(a.body) != `{"keys":[]}` {
			t.Errorf("%d %s", a.status, a.body)
		}
		if !reflect.DeepEqual(got, tt.want) {
			t.Errorf("%s: got %+v\nwant %+v", tt.target, got, tt.want)
		}
	}
}

func TestListResponse(t *testing.T) {
	page := coordinator.ListResult{Next: "\xff"}
	for _, name := range []string{"a", "é/b", "\xff"} {
		page.Keys = append(page.Keys, coordinator.ListedKey{Name: name})
	}
	n := startServer(t, &fakeKV{list: func(context.Context, coordinator.List) (coordinator.ListResult, error) { return page, nil }})
	want := `{"keys":["a","é/b",{"base64":"/w=="}],"next":{"base64":"/w=="}}`
	if a := n.do("GET", "/kv/b", ""); a.status != 200 || strings.TrimSpace(a.body) != want {
		t.Errorf("%d %s", a.status, a.body)
	}
	if a := n.do("HEAD", "/kv/b", ""); a.status != 200 || a.body != "" {
		t.Errorf("%d %s", a.status, a.body)
	}
}

func TestListRefuses(t *testing.T) {
	making := &kv.Error{Code: kv.CodeNotReady, Message: "the index is being made", RetryAfter: 5 * time.Second}
	n := startServer(t, &fakeKV{list: func(context.Context, coordinator.List) (coordinator.ListResult, error) {
		return coordinator.ListResult{}, making
	}})
	for target, want := range map[string]int{
		"/kv/b": 503, "/kv/b?limit=0": 400, "/kv/b?limit=1001": 400, "/kv/b?w=2": 400, "/kv/b?siblings=yes": 400, "/kv/": 400, "/kv/a%2fb": 400,
	} {
		if a := n.do("GET", target, ""); a.status != want {
			t.Errorf("%s: %d %s, want %d", target, a.status, a.body, want)
		}
	}
}
