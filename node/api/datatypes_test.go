package api

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// memoryItems is an in-memory fake of the store's operations on counters and collections.
type memoryItems struct {
	mu       sync.Mutex
	items    map[kv.Key]string
	expiry   int64
	requests []any
	err      error // if not nil, every request fails with this error
}

// recordRequest locks the fake store and appends req to the list of received requests. It returns the
// function that unlocks the store.
func (m *memoryItems) recordRequest(req any) (func(), error) {
	m.mu.Lock()
	if m.items == nil {
		m.items = map[kv.Key]string{}
	}
	m.requests = append(m.requests, req)
	return m.mu.Unlock, m.err
}

func (m *memoryItems) Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error) {
	got, err := m.Query(ctx, coordinator.Query{Options: o, Key: key, Ranges: []coordinator.Range{{Kind: kind, Limit: coordinator.MaxRange}}})
	if err != nil {
		return 0, err
	}
	return uint64(len(got.Pages[0].Items)), nil
}

func (m *memoryItems) List(context.Context, coordinator.List) (coordinator.ListResult, error) {
	return coordinator.ListResult{}, m.err
}

func (*memoryItems) BucketOf(kv.Key) (bucket.Entry, error) { return bucket.Entry{}, nil }

func (m *memoryItems) Mutate(_ context.Context, e coordinator.Mutation) (coordinator.MutationResult, error) {
	leave, err := m.recordRequest(e)
	defer leave()
	if err != nil {
		return coordinator.MutationResult{}, err
	}
	done := coordinator.MutationResult{Acked: []string{"n1", "n2"}, Token: newToken(7, 10), ETag: 0xaa, WriteID: e.WriteID}
	for _, op := range e.Ops {
		at := op.Item.Of(e.Key)
		old, was := m.items[at]
		switch {
		case op.Exclusive && was:
			return coordinator.MutationResult{}, &kv.Error{Code: kv.CodePrecondition, Outcome: kv.NotApplied, Message: "taken"}
		case op.Verb == coordinator.VerbRemove:
			delete(m.items, at)
			done.Ops = append(done.Ops, coordinator.OpDone{Was: was})
			continue
		case op.Verb == coordinator.VerbSet:
			m.items[at] = string(op.Value)
			done.Ops = append(done.Ops, coordinator.OpDone{Was: was})
			continue
		}
		n, err := kv.ParseNumber(old)
		if was && err != nil {
			return coordinator.MutationResult{}, &kv.Error{Code: kv.CodeNotNumber, Outcome: kv.NotApplied, Message: err.Error()}
		}
		n = n.Plus(op.Amount)
		m.items[at] = n.String()
		done.Ops = append(done.Ops, coordinator.OpDone{Was: was, Number: n})
	}
	return done, nil
}

func (m *memoryItems) Clear(_ context.Context, e coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error) {
	leave, err := m.recordRequest(e)
	defer leave()
	before := len(m.items)
	maps.DeleteFunc(m.items, func(k kv.Key, _ string) bool { return k.Own() == e.Key && slices.Contains(kinds, k.Kind) })
	return before - len(m.items), err
}

func (m *memoryItems) Expire(_ context.Context, e coordinator.Mutation, after time.Duration) (ends int64, err error) {
	leave, err := m.recordRequest(e)
	defer leave()
	if m.expiry = 0; after != 0 {
		m.expiry = epoch.Add(after).UnixMilli()
	}
	return m.expiry, err
}

func (m *memoryItems) Query(_ context.Context, l coordinator.Query) (coordinator.QueryResult, error) {
	l.Memory = nil
	leave, err := m.recordRequest(l)
	defer leave()
	show := func(item coordinator.Item) coordinator.Entry {
		data, there := m.items[item.Of(l.Key)]
		return coordinator.Entry{Name: item.Name, Exists: there, Data: []byte(data)}
	}
	got := coordinator.QueryResult{Own: show(coordinator.Item{}), Expiry: m.expiry, KeyExpiry: m.expiry}
	for _, item := range l.Items {
		got.Items = append(got.Items, show(item))
	}
	for _, r := range l.Ranges {
		var page coordinator.EntryPage
		for _, k := range slices.SortedFunc(maps.Keys(m.items), kv.Key.Compare) {
			if k.Own() != l.Key || k.Kind != r.Kind || k.Item < r.From {
				continue
			}
			if len(page.Items) == r.Limit {
				page.Next = k.Item
				break
			}
			page.Items = append(page.Items, show(coordinator.Item{Kind: k.Kind, Name: k.Item}))
		}
		got.Pages = append(got.Pages, page)
	}
	return got, err
}

func (m *memoryItems) ByScore(_ context.Context, q coordinator.ScoreQuery) (found []coordinator.ScoredMember, more bool, err error) {
	leave, err := m.recordRequest(q)
	defer leave()
	return []coordinator.ScoredMember{{Name: "ann", Score: kv.Number{Fraction: 12.5}}, {Name: "b\xff", Score: kv.Number{Whole: 13}}}, true, err
}

// step is a request with its expected response.
type step struct {
	method, target, body string
	status               int
	want                 string // the whole response body or, for an error, a substring
}

func (n *testServer) runSteps(t *testing.T, steps []step) {
	t.Helper()
	for _, s := range steps {
		a := n.do(s.method, s.target, s.body)
		got := strings.TrimSuffix(a.body, "\n")
		if a.status != s.status || got != s.want && (s.status < 400 || !strings.Contains(got, s.want)) {
			t.Errorf("%s %s %s:\n%d %s\nwant\n%d %s", s.method, s.target, s.body, a.status, got, s.status, s.want)
		}
	}
}

func TestItemsOverHTTP(t *testing.T) {
	startServer(t, new(fakeKV)).runSteps(t, []step{
		{"GET", "/counter/site/visits", "", 200, `{"value":0}`},
		{"POST", "/counter/site/visits", `{"add": 5}`, 200, `{"value":5}`},
		{"POST", "/counter/site/visits", `{"add": -0.5}`, 200, `{"value":4.5}`},
		{"GET", "/counter/site/visits", "", 200, `{"value":4.5}`},
		{"POST", "/counter/site/visits", `{"set": 7}`, 200, `{"value":7}`},
		{"DELETE", "/counter/site/visits", "", 200, `{"removed":1}`},

		{"POST", "/set/cart/ann", `{"add": ["milk", "tea", "a&b", {"base64": "/w=="}]}`, 200, `{"added":4,"removed":0}`},
		{"POST", "/set/cart/ann", `{"add": ["milk", "egg"], "remove": ["tea", "oil"]}`, 200, `{"added":1,"removed":1}`},
		{"GET", "/set/cart/ann", "", 200, `{"items":["a&b","egg","milk",{"base64":"/w=="}]}`},
		{"GET", "/set/cart/ann?limit=2", "", 200, `{"items":["a&b","egg"],"next":"egg"}`},
		{"GET", "/set/cart/ann?after=egg&limit=1", "", 200, `{"items":["milk"],"next":"milk"}`},
		{"GET", "/set/cart/ann?after=%ff", "", 200, `{"items":[]}`},
		{"GET", "/set/cart/ann?count=true", "", 200, `{"count":4}`},
		{"GET", "/set/cart/ann?item=milk", "", 200, `{"items":["milk"]}`},
		{"GET", "/set/cart/ann?item=milk&item=oil&item=%ff", "", 200, `{"items":["milk",{"base64":"/w=="}]}`},
		{"GET", "/set/cart/ann?item=oil", "", 200, `{"items":[]}`},
		{"DELETE", "/set/cart/ann", "", 200, `{"removed":4}`},
		{"GET", "/set/cart/ann", "", 200, `{"items":[]}`},

		{"POST", "/hash/user/7", `{"set": {"name": "Ann", "age": 41, "base64:/w==": {"base64": "/g=="}}}`, 200, `{"added":3,"removed":0}`},
		{
			"POST", "/hash/user/7", `{"add": {"logins": 1, "age": 1}, "remove": ["x"]}`, 200,
			`{"added":1,"removed":0,"values":{"age":42,"logins":1}}`,
		},
		{"GET", "/hash/user/7?field=name", "", 200, `{"items":{"name":"Ann"}}`},
		{"GET", "/hash/user/7?field=mail", "", 200, `{"items":{}}`},
		{"GET", "/hash/user/7?field=name&field=mail", "", 200, `{"items":{"name":"Ann"}}`},
		{"GET", "/hash/user/7", "", 200, `{"items":{"age":"42","base64:/w==":{"base64":"/g=="},"logins":"1","name":"Ann"}}`},
		{"GET", "/hash/user/7?limit=1", "", 200, `{"items":{"age":"42"},"next":"age"}`},
		{"POST", "/hash/user/7", `{"add": {"name": 1}}`, 409, `not_number`},
		{"DELETE", "/hash/user/7", "", 200, `{"removed":4}`},

		{"POST", "/zset/game/top", `{"set": {"ann": 12.5}, "add": {"bob": 1}}`, 200, `{"added":2,"removed":0,"values":{"bob":1}}`},
		{"GET", "/zset/game/top", "", 200, `{"items":[{"item":"ann","score":12.5},{"item":"bob","score":1}]}`},
		{"GET", "/zset/game/top?item=ann", "", 200, `{"items":[{"item":"ann","score":12.5}]}`},
		{"GET", "/zset/game/top?item=ann&item=bob", "", 200, `{"items":[{"item":"ann","score":12.5},{"item":"bob","score":1}]}`},
		{
			"GET", "/zset/game/top?by=score&from=10&limit=2", "", 200,
			`{"items":[{"item":"ann","score":12.5},{"item":{"base64":"Yv8="},"score":13}],"next":{"base64":"MTMvYv8="}}`,
		},

		{"POST", "/expire/game/top", `{"ttl": "30m"}`, 200, `{"expires":"2026-11-22T10:30:00Z"}`},
		{"GET", "/expire/game/top", "", 200, `{"expires":"2026-11-22T10:30:00Z"}`},
		{"POST", "/expire/game/top", `{"ttl": 90}`, 200, `{"expires":"2026-11-22T10:01:30Z"}`},
		{"POST", "/expire/game/top", `{"ttl": "never"}`, 200, `{"expires":null}`},
		{"GET", "/expire/game/none", "", 404, `the key does not exist`},

		{"PUT", "/kv/lock/job?exclusive=true&ttl=30s", "me", 204, ""},
		{"PUT", "/kv/lock/job?exclusive=true&ttl=30s", "you", 412, `"outcome":"not_applied"`},
		{"GET", "/counter/lock/job", "", 409, `under /kv/`},
		{"DELETE", "/counter/lock/job", "", 409, `under /kv/`},
		{"DELETE", "/kv/lock/job?items=true", "", 204, ""},
		{"PUT", "/kv/lock/job?exclusive=true", "you", 204, ""},
	})
}

func TestDataTypeRequestsRefused(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store)
	n.runSteps(t, []step{
		{"POST", "/counter/a/b", ``, 400, `the body is empty; send JSON such as {\"add\": 5}`},
		{"POST", "/counter/a/b", `{}`, 400, `contains no operation`},
		{"POST", "/counter/a/b", `{"ad": 5}`, 400, `unknown field \"ad\"`},
		{"POST", "/counter/a/b", `{"add": 5} {"add": 5}`, 400, `unexpected data`},
		{"POST", "/counter/a/b", `{"add": "5"}`, 400, `without quotes`},
		{"POST", "/counter/a/b", `{"add": 1e999}`, 400, `out of range`},
		{"POST", "/counter/a/b", `{"add": 1, "set": 2}`, 400, `cannot be combined`},
		{"POST", "/counter/a/b", "{\"add\": \"\xff\"}", 400, `not UTF-8`},
		{"POST", "/counter/a", `{"add": 5}`, 400, `missing key`},
		{"POST", "/counter/a/b?overwrite=true", `{"add": 5}`, 400, `unknown parameter`},
		{"POST", "/counter/a/b?ttl=never", `{"add": 5}`, 400, `remove that with POST /expire`},
		{"POST", "/hash/a/b?ttl=0", `{"add": {"x": 5}}`, 400, `omit ttl to keep`},
		{"POST", "/zset/a/b?ttl=3651d", `{"add": {"x": 5}}`, 400, `to 10 years`},
		{"DELETE", "/set/a/b?ttl=60", "", 400, `unknown parameter`},
		{"POST", "/expire/a/b?ttl=60", `{"ttl": 60}`, 400, `unknown parameter`},
		{"POST", "/set/a/b", `{"add": "milk"}`, 400, `send JSON such as {\"add\": [\"milk\"`},
		{"POST", "/set/a/b", `{"add": [5]}`, 400, `put it in quotes`},
		{"POST", "/set/a/b", `{"add": [{"base64": "?"}]}`, 400, `is not a valid string`},
		{"POST", "/set/a/b", `{"add": [{"base32": "x"}]}`, 400, `is not a valid string`},
		{"POST", "/set/a/b", `{"add": ["` + strings.Repeat("x", mutationLimit) + `"]}`, 413, `send several`},
		{"POST", "/hash/a/b", `{"set": {"base64:?": "x"}}`, 400, `invalid base64`},
		{"POST", "/hash/a/b", `{"set": {"x": true}}`, 400, `put it in quotes`},
		{"POST", "/zset/a/b", `{"set": {"x": "much"}}`, 400, `is not a number`},
		{"POST", "/expire/a/b", `{}`, 400, `missing field \"ttl\"`},
		{"POST", "/expire/a/b", `{"ttl": "1ms"}`, 400, `or never`},
		{"PUT", "/expire/a/b", `{"ttl": "1m"}`, 405, `one of GET, HEAD, POST`},
		{"GET", "/set/a/b?count=true&limit=2", "", 400, `counts all items`},
		{"GET", "/set/a/b?limit=0", "", 400, `use 1 to 1000 items`},
		{"GET", "/set/a/b?item=x&limit=5", "", 400, `cannot be combined with a range`},
		{"GET", "/set/a/b?item=", "", 400, `at least 1 byte`},
		{"GET", "/set/a/b?limit=5&limit=6", "", 400, `given twice`},
		{"GET", "/set/a/b?field=x", "", 400, `this route accepts`},
		{"GET", "/zset/a/b?from=10", "", 400, `add by=score`},
		{"GET", "/zset/a/b?by=rank", "", 400, `use name or score`},
		{"GET", "/zset/a/b?by=score&from=x", "", 400, `use a score`},
		{"GET", "/zset/a/b?by=score&order=up", "", 400, `use asc or desc`},
		{"GET", "/zset/a/b?by=score&after=ann", "", 400, `such as 12.5/ann`},
		{"PUT", "/kv/a/b?exclusive=true&overwrite=true", "x", 400, `remove the context`},
		{"DELETE", "/kv/a/b?exclusive=true", "", 400, `unknown parameter`},
	})
	for _, header := range []string{contextHeader(newToken(1, 1)), "If-Match: *", "X-Starling-Meta-A: b", "X-Starling-Attempt: 0"} {
		a := n.do("POST", "/set/b/k", setBody, header)
		if e := a.decodeError(t); a.status != 400 || e.Outcome != kv.NotApplied {
			t.Errorf("%s: %d %s", header, a.status, a.body)
		}
		if strings.Contains(header, "Meta") {
			continue // a delete ignores metadata, so it is not refused
		}
		if a := n.do("DELETE", "/kv/b/k?items=true", "", header); a.status != 400 {
			t.Errorf("%s with items=true: %d %s", header, a.status, a.body)
		}
	}
	if len(store.requests) > 0 {
		t.Errorf("an invalid request reached the coordinator: %+v", store.requests)
	}
}

// The parameters and headers of a request on a counter or a collection reach the coordinator.
func TestDataTypeRequestsTranslate(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store)
	key, id := kv.Key{Bucket: "b", Name: "k"}, mustWriteID(t, testID)
	first := schema.HeaderWriteID + ": " + testID + "\r\n" + schema.HeaderAttempt + ": 1"
	options := coordinator.Options{N: 5, W: coordinator.All, Timeout: 2 * time.Second, Durability: coordinator.DurabilitySync}
	a := n.do("POST", "/set/b/k?n=5&w=all&timeout=2s&sync=true&ttl=1d12h", `{"add": ["x"]}`, first)
	if a.status != 200 || a.Header.Get(schema.HeaderWriteID) != testID || a.Header.Get(schema.HeaderAcked) != "n1, n2" {
		t.Errorf("%d %v %s", a.status, a.Header, a.body)
	}
	a = n.do("PUT", "/kv/b/k?exclusive=true", "v", first, "Content-Type: text/plain", "X-Starling-Meta-A: b")
	if a.status != 204 || a.Header.Get(schema.HeaderContext) != testKeyring().Seal(newToken(7, 10), "b", "k") {
		t.Errorf("%d %v", a.status, a.Header)
	}
	n.do("PUT", "/kv/b/k", "v", first)
	n.do("GET", "/set/b/k?r=2&after=a&limit=7", "")
	want := []any{
		coordinator.Mutation{Key: key, Options: options, WriteID: id, FirstAttempt: true, TTL: 36 * time.Hour, Ops: []coordinator.Op{
			{Verb: coordinator.VerbSet, Item: coordinator.Item{Kind: kv.ItemSet, Name: "x"}},
		}},
		coordinator.Mutation{Key: key, WriteID: id, FirstAttempt: true, Ops: []coordinator.Op{{
			Verb: coordinator.VerbSet, Value: []byte("v"), ContentType: "text/plain", Meta: []kv.Meta{{Name: "a", Value: "b"}}, Exclusive: true,
		}}},
		coordinator.Query{
			Key: key, Options: coordinator.Options{R: quorum.Exactly(2)},
			Ranges: []coordinator.Range{{Kind: kv.ItemSet, From: "a\x00", Limit: 7}},
		},
	}
	if !reflect.DeepEqual(store.requests, want) {
		t.Errorf("got %+v\nwant %+v", store.requests, want)
	}
	if len(store.puts) != 1 || !store.puts[0].FirstAttempt {
		t.Errorf("want one put that is marked as a first attempt, got %+v", store.puts)
	}
}

// The TTL of a lock belongs to its value. An expiry of the whole key would also be refused during an upgrade.
func TestLockDoesNotRenewItsKey(t *testing.T) {
	store := new(fakeKV)
	if a := startServer(t, store).do("PUT", "/kv/b/k?exclusive=true&ttl=60", "v"); a.status != 204 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	if m, ok := store.requests[0].(coordinator.Mutation); !ok || m.TTL != 0 || m.Ops[0].Ends == 0 {
		t.Errorf("got %+v", store.requests[0])
	}
}

// When a change of a counter or a collection fails, the error says correctly whether the change was not
// applied or may have been.
func TestDataTypeFailures(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store)
	for _, c := range []struct {
		err     error
		status  int
		outcome kv.Outcome
	}{
		{&kv.Error{Code: kv.CodeQuorumUnreached, Outcome: kv.NotApplied, Message: "alone"}, 503, kv.NotApplied},
		{&kv.Error{Code: kv.CodeTimeout, Message: "slow"}, 504, kv.Unknown},
		{errors.New("on fire"), 500, kv.Unknown},
	} {
		store.err = c.err
		for path, example := range map[string]string{"/counter": counterBody, "/set": setBody, "/expire": expireBody} {
			a := n.do("POST", path+"/b/k", example)
			if e := a.decodeError(t); a.status != c.status || e.Outcome != c.outcome {
				t.Errorf("%s, %v: %d %s", path, c.err, a.status, a.body)
			}
		}
		if a := n.do("DELETE", "/set/b/k", ""); a.status != c.status || a.decodeError(t).Outcome != c.outcome {
			t.Errorf("%v: %d %s", c.err, a.status, a.body)
		}
		if a := n.do("GET", "/set/b/k", ""); a.status != c.status || a.decodeError(t).Outcome != "" && c.status != 503 {
			t.Errorf("%v: %d %s", c.err, a.status, a.body)
		}
	}
}

// Paging through a collection with the cursor in the field "next" returns every item once, whatever bytes the
// names contain.
func TestPagesOfItems(t *testing.T) {
	store := new(fakeKV)
	n := startServer(t, store)
	names := []string{"\x00", "a", "a\x00", "a/b&c=d", "b\xff", "é"}
	for _, item := range names {
		if a := n.do("POST", "/set/b/k", fmt.Sprintf(`{"add": [%s]}`, httpd.AppendJSON(nil, jsontext.Text(item)))); a.status != 200 {
			t.Fatalf("%q: %s", item, a.body)
		}
	}
	var got []string
	for query := "?limit=1"; query != ""; {
		a := n.do("GET", "/set/b/k"+query, "")
		var page struct {
			Items []jsontext.Text `json:"items"`
			Next  jsontext.Text   `json:"next"`
		}
		if err := json.Unmarshal([]byte(a.body), &page); err != nil || len(page.Items) != 1 {
			t.Fatalf("%s: %s, %v", query, a.body, err)
		}
		got = append(got, string(page.Items[0]))
		if query = ""; page.Next != "" {
			query = "?limit=1&after=" + url.QueryEscape(string(page.Next))
		}
	}
	if !slices.Equal(got, names) {
		t.Errorf("%q, want %q", got, names)
	}
}
