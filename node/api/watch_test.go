package api

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/vclock"
)

// fixedEvents implements [data.Watcher]. It delivers the same events to every watch, each with its own
// cursor.
type fixedEvents []*watch.Event

func (fixedEvents) CanWatch(context.Context) error { return nil }

func (w fixedEvents) Watch(ctx context.Context, q watch.Query, from watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	for i, e := range w {
		at := watch.Cursor{Delivered: watch.Positions{{Actor: 1, Counter: uint64(i) + 1}}}
		if from.Delivered.Dominates(at.Delivered) || !strings.HasPrefix(e.Key, q.Prefix) {
			continue
		}
		if err := take([]*watch.Event{e}, at); err != nil {
			return err
		}
	}
	if _, ends := ctx.Deadline(); !ends {
		return io.EOF
	}
	<-ctx.Done()
	return ctx.Err()
}

func valueEvent() *watch.Event {
	const key, data = "ann", "milk"
	value := coordinator.Value{Version: kv.Version{Dot: vclock.Dot{Actor: 1, Counter: 1}, Value: kv.ValueOf([]byte(data))}, Data: []byte(data)}
	return &watch.Event{Key: key, Result: coordinator.GetResult{Values: []coordinator.Value{value}}}
}

var someEvents = fixedEvents{valueEvent(), {Key: "bob"}, {Key: "abe", Kinds: []kv.ItemKind{kv.ItemSet}}}

func getWatch(t *testing.T, s *testServer, query, last string) *http.Response {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+s.data+"/v1/watch/b"+query, nil)
	if err != nil {
		t.Fatal(err)
	}
	if last != "" {
		req.Header.Set("Last-Event-ID", last)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = resp.Body.Close() })
	return resp
}

// A browser that reconnects with the id of its last event receives the events after it.
func TestWatchStream(t *testing.T) {
	s := startServer(t, new(fakeKV), func(o *Options) { o.Watch = someEvents })
	read := func(last string) (id, data string) {
		t.Helper()
		resp := getWatch(t, s, "", last) //nolint:bodyclose // the test closes it
		if kind := resp.Header.Get("Content-Type"); kind != httpd.TypeEventStream {
			t.Fatalf("Content-Type: %s", kind)
		}
		text := make([]byte, 0, 4096)
		for strings.Count(string(text), "\n\n") < 2 {
			n, err := resp.Body.Read(text[len(text):cap(text)])
			if text = text[:len(text)+n]; err != nil {
				t.Fatalf("%q, %v", text, err)
			}
		}
		lines := strings.Split(string(text), "\n")
		return strings.TrimPrefix(lines[2], "id: "), lines[3]
	}
	id, data := read("")
	if data != `data: {"key":"ann","values":[{"data":"milk"}]}` {
		t.Errorf("first event: %s", data)
	}
	if _, data = read(id); data != `data: {"key":"bob","deleted":true}` {
		t.Errorf("event after reconnecting: %s", data)
	}
}

func TestWatchLongPoll(t *testing.T) {
	s := startServer(t, new(fakeKV), func(o *Options) { o.Watch = someEvents })
	for _, tt := range []struct {
		query, want string
		status      int
	}{
		{"?wait=1m&prefix=ab", `[{"key":"abe","holds":["set"]}]`, http.StatusOK},
		{"?wait=10ms&prefix=x", `[]`, http.StatusOK},
		{"?wait=1m&since=x", "not a valid cursor", http.StatusBadRequest},
		{"?wait=1h", "use a duration up to", http.StatusBadRequest},
	} {
		resp := getWatch(t, s, tt.query, "") //nolint:bodyclose // the test closes it
		body, err := io.ReadAll(resp.Body)
		if err != nil || resp.StatusCode != tt.status || !strings.Contains(string(body), tt.want) {
			t.Errorf("%s: %d %s, %v", tt.query, resp.StatusCode, body, err)
		}
		if resp.StatusCode == http.StatusOK && !json.Valid(body) {
			t.Errorf("%s: %s", tt.query, body)
		}
	}
}

// idleBucket is a [data.Watcher] that delivers one cursor without events, and then fails.
type idleBucket struct{ err error }

func (i idleBucket) CanWatch(context.Context) error { return i.err }

func (idleBucket) Watch(_ context.Context, _ watch.Query, _ watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	if err := take(nil, watch.Cursor{Delivered: watch.Positions{{Actor: 1, Counter: 1}}}); err != nil {
		return err
	}
	return &kv.Error{Code: kv.CodeNotReady, Message: "the node failed while the client waited"}
}

func TestWatchFromNowGetsItsCursorAtOnce(t *testing.T) {
	s := startServer(t, new(fakeKV), func(o *Options) { o.Watch = idleBucket{} })
	a := do(t, s.data, "GET", "/watch/b?from=now&wait=1m", "")
	var got struct {
		Cursor string `json:"cursor"`
	}
	if err := json.Unmarshal([]byte(a.body), &got); err != nil || a.status != http.StatusOK {
		t.Fatalf("%d %s", a.status, a.body)
	}
	if a = do(t, s.data, "GET", "/watch/b?from=now&wait=1m&since="+got.Cursor, ""); !strings.Contains(a.body, "while the client waited") {
		t.Errorf("a client with a cursor did not wait: %d %s", a.status, a.body)
	}
}

// A browser's EventSource never reconnects after a status other than 200, so a temporary error must be sent
// with status 200.
func TestBrowserRetriesANodeThatIsNotReady(t *testing.T) {
	s := startServer(t, new(fakeKV), func(o *Options) { o.Watch = idleBucket{httpd.NotReady("just\nstarted")} })
	const accept = "Accept: " + httpd.TypeEventStream
	a := do(t, s.data, "GET", "/watch/b", "", accept)
	if a.status != http.StatusOK || a.Header.Get("Content-Type") != httpd.TypeEventStream ||
		a.body != `: not_ready "just\nstarted"`+"\n"+httpd.EventStreamRetry {
		t.Errorf("a browser: %d %q", a.status, a.body)
	}
	if a := do(t, s.data, "GET", "/watch/b", ""); a.status != http.StatusServiceUnavailable {
		t.Errorf("a program: %d %s", a.status, a.body)
	}
	if a := do(t, s.data, "GET", "/watch/b?since=x", "", accept); a.status != http.StatusBadRequest {
		t.Errorf("an invalid request: %d %s", a.status, a.body)
	}
}

func TestProxiesDoNotBufferTheStream(t *testing.T) {
	s := startServer(t, new(fakeKV), func(o *Options) { o.Watch = someEvents })
	resp := getWatch(t, s, "", "") //nolint:bodyclose // the test closes it
	if got := resp.Header.Get("X-Accel-Buffering"); got != "no" {
		t.Errorf("X-Accel-Buffering is %q", got)
	}
}

// resetBucket is a fake [data.Watcher] for a bucket that contains one key. A client that passes a cursor gets
// a reset event. A client that starts from the beginning gets the key.
type resetBucket struct{ idleBucket }

func (resetBucket) Watch(_ context.Context, q watch.Query, from watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	now := watch.Cursor{Delivered: watch.Positions{{Actor: 1, Counter: 1}}}
	switch {
	case !from.IsZero():
		return take([]*watch.Event{{Reset: true}}, watch.Cursor{})
	case q.Now:
		return take(nil, now)
	}
	return take([]*watch.Event{valueEvent()}, now)
}

func TestAllKeysFollowAResetDespiteFromNow(t *testing.T) {
	s := startServer(t, new(fakeKV), func(o *Options) { o.Watch = resetBucket{} })
	var page struct {
		Events json.RawMessage `json:"events"`
		Cursor string          `json:"cursor"`
	}
	for _, want := range []string{`[]`, `[{"reset":true}]`, `[{"key":"ann","values":[{"data":"milk"}]}]`} {
		a := do(t, s.data, "GET", "/watch/b?from=now&wait=1m&since="+page.Cursor, "")
		if err := json.Unmarshal([]byte(a.body), &page); err != nil || string(page.Events) != want {
			t.Fatalf("got %d %s, want the events %s", a.status, a.body, want)
		}
	}
}

// unreadableBucket is a [data.Watcher] that reports each of its lists of unreadable partitions, and then its events.
type unreadableBucket struct {
	fixedEvents

	reports [][]uint16
}

func (u unreadableBucket) Watch(ctx context.Context, q watch.Query, c watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	for _, partitions := range u.reports {
		if err := q.OnUnreadable(partitions); err != nil {
			return err
		}
	}
	return u.fixedEvents.Watch(ctx, q, c, take)
}

func TestWatchReportsUnreadablePartitions(t *testing.T) {
	s := startServer(t, new(fakeKV), func(o *Options) { o.Watch = unreadableBucket{reports: [][]uint16{nil, {3, 700}}} })
	a := do(t, s.data, "GET", "/watch/b?wait=10ms", "")
	if a.status != http.StatusOK || !strings.Contains(a.body, `"events":[]`) || !strings.Contains(a.body, `"unreadable_partitions":[3,700]`) {
		t.Errorf("a long poll: %d %s", a.status, a.body)
	}
	want := httpd.EventStreamRetry + ": unreadable_partitions []\n\n: unreadable_partitions [3,700]\n\n"
	got := make([]byte, len(want))
	resp := getWatch(t, s, "", "") //nolint:bodyclose // the test closes it
	if _, err := io.ReadFull(resp.Body, got); err != nil || string(got) != want {
		t.Errorf("a stream: %q, %v", got, err)
	}
}
