package client

import (
	"context"
	"errors"
	"io"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

const listOfTwo = `{"siblings":[
	{"dot":"a.1","content_type":"text/plain","meta":{"author":"ann"},"value":"bWlsaw==",
		"checksum":"xxh64:0011223344556677","modified":"2026-11-21T10:00:00Z"},
	{"dot":"b.1","value":"","checksum":"xxh64:ef46db3751d8e999"}]}`

func TestGet(t *testing.T) {
	tests := []struct {
		name string
		step step
		want Object
	}{
		{
			"one value",
			step{status: 200, body: "milk", header: "Content-Type: text/plain"},
			Object{Siblings: []Sibling{{Value: Value{Data: []byte("milk"), ContentType: "text/plain"}}}},
		},
		{
			"an empty value",
			step{status: 200, header: "X-Starling-Context: c1"},
			Object{Siblings: []Sibling{{Value: Value{Data: []byte{}}}}, Context: "c1"},
		},
		{
			"a value that expires",
			step{status: 200, body: "milk", header: "X-Starling-Expires: 2026-11-21T10:00:00.125Z"},
			Object{Siblings: []Sibling{{
				Value: Value{Data: []byte("milk")}, Expires: time.Date(2026, 11, 21, 10, 0, 0, 125e6, time.UTC),
			}}},
		},
		{
			"metadata",
			step{status: 200, header: "X-Starling-Meta-Author: ann"},
			Object{Siblings: []Sibling{{Value: Value{Data: []byte{}, Meta: map[string]string{"author": "ann"}}}}},
		},
		{
			"siblings",
			step{status: 300, body: listOfTwo, header: "X-Starling-Context: c2"},
			Object{
				Siblings: []Sibling{
					{
						Value: Value{Data: []byte("milk"), ContentType: "text/plain", Meta: map[string]string{"author": "ann"}},
						Dot:   "a.1", Checksum: "xxh64:0011223344556677", Modified: time.Date(2026, 11, 21, 10, 0, 0, 0, time.UTC),
					},
					{Value: Value{Data: []byte{}}, Dot: "b.1", Checksum: "xxh64:ef46db3751d8e999"},
				},
				Context: "c2",
			},
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			c, tr := newScriptedClient(t, tt.step)
			got, err := c.Get(t.Context(), key, Read{})
			if err != nil || !reflect.DeepEqual(got, tt.want) {
				t.Errorf("got  %+v, %v\nwant %+v", got, err, tt.want)
			}
			if tr.requests[0].header.Get("Accept") != "application/json" {
				t.Error("did not ask for siblings as JSON")
			}
		})
	}
}

func TestHead(t *testing.T) {
	c, tr := newScriptedClient(t,
		step{status: 200, body: "milk", header: "X-Starling-Checksum: xxh64:0011223344556677"},
		step{status: 300, header: "X-Starling-Siblings: 3"},
		step{status: 404, header: "X-Starling-Context: c"},
	)
	got, err := c.Head(t.Context(), key, Read{})
	if want := (Summary{Siblings: 1, Length: 4, Checksum: "xxh64:0011223344556677"}); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("one value: %+v, %v; want %+v", got, err, want)
	}
	got, err = c.Head(t.Context(), key, Read{})
	if want := (Summary{Siblings: 3}); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("siblings: %+v, %v; want %+v", got, err, want)
	}
	if _, err = c.Head(t.Context(), key, Read{}); !IsNotFound(err) || ContextOf(err) != "c" {
		t.Errorf("no value: %v with context %q, want not_found with c", err, ContextOf(err))
	}
	if tr.requests[0].method != http.MethodHead {
		t.Errorf("the method was %s, want HEAD", tr.requests[0].method)
	}
}

func TestQueries(t *testing.T) {
	read := Read{N: 5, R: "2", Sloppy: true, Timeout: 1500 * ms, Hedge: "off", Monotonic: true, Context: "c"}
	write := Write{N: 5, W: "all", Sloppy: true, Timeout: 1500 * ms, Durability: Async, Overwrite: true, TTL: time.Minute, IfNoneMatch: "*"}
	c, tr := newScriptedClient(t, step{status: 200}, step{status: 204}, step{status: 204}, step{status: 200})
	if _, err := c.Get(t.Context(), key, read); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Put(t.Context(), key, Value{}, write); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Delete(t.Context(), key, Write{Durability: Sync, Context: "c", IfMatch: `"e"`}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Head(t.Context(), key, Read{}); err != nil {
		t.Fatal(err)
	}
	want := []string{
		"hedge=off&monotonic=true&n=5&r=2&sloppy=true&timeout=1.5s",
		"n=5&overwrite=true&sloppy=true&sync=false&timeout=1.5s&ttl=1m0s&w=all",
		"sync=true",
		"",
	}
	for i, a := range tr.requests {
		if a.query != want[i] {
			t.Errorf("request %d: query %s, want %s", i+1, a.query, want[i])
		}
	}
	if got := tr.requests[0].header.Get("X-Starling-Context"); got != "c" {
		t.Errorf("context of the read %q", got)
	}
	if got := tr.requests[1].header.Get("If-None-Match"); got != "*" {
		t.Errorf("If-None-Match %q", got)
	}
	if h := tr.requests[2].header; h.Get("If-Match") != `"e"` || h.Get("X-Starling-Context") != "c" {
		t.Errorf("headers of the delete: %v", h)
	}
}

// A write without a causal context must first read the key, and then use the context of that read.
func TestWriteReadsItsContext(t *testing.T) {
	put := func(c *Client, w Write) (Written, error) { return c.Put(t.Context(), key, Value{}, w) }
	del := func(c *Client, w Write) (Written, error) { return c.Delete(t.Context(), key, w) }
	value := step{status: 200, header: "X-Starling-Context: seen"}
	gone := step{status: 404, header: "X-Starling-Context: gone"}
	tests := []struct {
		name    string
		do      func(*Client, Write) (Written, error)
		write   Write
		head    []step
		methods []string
		context string
	}{
		{"put", put, Write{}, []step{value}, []string{"HEAD", "PUT"}, "seen"},
		{"put over siblings", put, Write{}, []step{{status: 300, header: "X-Starling-Context: both"}}, []string{"HEAD", "PUT"}, "both"},
		{"put of a deleted key", put, Write{}, []step{gone}, []string{"HEAD", "PUT"}, "gone"},
		{"put of a new key", put, Write{}, []step{{status: 404}}, []string{"HEAD", "PUT"}, ""},
		{"put with a context", put, Write{Context: "mine"}, nil, []string{"PUT"}, "mine"},
		{"blind put", put, Write{Blind: true}, nil, []string{"PUT"}, ""},
		{"overwriting put", put, Write{Overwrite: true}, nil, []string{"PUT"}, ""},
		{"delete", del, Write{}, nil, []string{"DELETE"}, ""},
		{"delete with r", del, Write{R: "all"}, []step{value}, []string{"HEAD", "DELETE"}, "seen"},
		{"delete with a context", del, Write{Context: "mine"}, nil, []string{"DELETE"}, "mine"},
		{"delete of a missing key", del, Write{}, []step{{status: 412}, gone}, []string{"DELETE", "HEAD"}, ""},
		{"put whose read fails", put, Write{}, []step{{status: 400}, {status: 400}}, []string{"HEAD", "GET"}, ""},
		{
			"put whose read succeeds at last",
			put,
			Write{},
			[]step{{status: 500}, {status: 500}, {status: 500}, {status: 200, header: "X-Starling-Context: seen"}},
			[]string{"HEAD", "HEAD", "HEAD", "HEAD", "PUT"},
			"seen",
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			c, tr := newScriptedClient(t, append(tt.head, step{status: 204, header: "X-Starling-Context: after"})...)
			got, err := tt.do(c, tt.write)
			var methods []string
			for _, a := range tr.requests {
				methods = append(methods, a.method)
			}
			if !slices.Equal(methods, tt.methods) {
				t.Fatalf("methods were %v, want %v", methods, tt.methods)
			}
			last := tr.requests[len(tr.requests)-1]
			if last.method == http.MethodHead || last.method == http.MethodGet {
				if err == nil || OutcomeOf(err) != kv.NotApplied {
					t.Errorf("error %v, want one that says not_applied", err)
				}
				return
			}
			left := map[string]int{http.MethodPut: 1, http.MethodDelete: 0}[last.method]
			if err != nil || got.Context != "after" || got.Siblings != left || got.WriteID.IsZero() {
				t.Errorf("got %+v, %v", got, err)
			}
			if sent := last.header.Get("X-Starling-Context"); sent != tt.context {
				t.Errorf("sent context %q, want %q", sent, tt.context)
			}
		})
	}
}

// The response to a HEAD has no body, so the client sends a GET to learn why the HEAD failed.
func TestHeadFailureIsExplained(t *testing.T) {
	refused := step{status: 400, body: `{"code":"bad_request","message":"r=9 asks for too much"}`}
	seen := step{status: 200, body: "milk", header: "X-Starling-Context: seen"}
	operations := map[string]func(*Client) error{
		"head":   func(c *Client) error { _, err := c.Head(t.Context(), key, Read{}); return err },
		"put":    func(c *Client) error { _, err := c.Put(t.Context(), key, Value{}, Write{}); return err },
		"delete": func(c *Client) error { _, err := c.Delete(t.Context(), key, Write{R: "all"}); return err },
	}
	for op, do := range operations {
		c, _ := newScriptedClient(t, step{status: 400}, refused)
		if err, want := do(c), op+" b/k: bad_request: r=9 asks for too much"; err == nil || err.Error() != want {
			t.Errorf("got  %v\nwant %s", err, want)
		}
		c, _ = newScriptedClient(t, step{status: 400}, step{err: errors.New("reset")})
		if err := do(c); CodeOf(err) != kv.CodeBadRequest {
			t.Errorf("%s, when the GET gets no response: %v", op, err)
		}
		c, tr := newScriptedClient(t, step{status: 400}, seen, step{status: 204})
		if err := do(c); err != nil {
			t.Errorf("%s, when the GET succeeds: %v", op, err)
		}
		if last := tr.requests[len(tr.requests)-1]; op != "head" && last.header.Get("X-Starling-Context") != "seen" {
			t.Errorf("%s did not use the context of the GET", op)
		}
	}
	c, _ := newScriptedClient(t, step{status: 412}, step{status: 404})
	if _, err := c.Delete(t.Context(), key, Write{}); err == nil || err.Error() != "delete b/k: not_found: the key has no value" {
		t.Errorf("delete of a missing key: %v", err)
	}
}

// Every failure is returned directly as an *Error, so programs need not unwrap it.
func TestErrorIsOutermost(t *testing.T) {
	ended, end := context.WithCancel(t.Context())
	end()
	nothing := func(Object) (Value, error) { return Value{}, nil }
	fail := []step{{err: errRefused}}
	tests := []struct {
		name  string
		steps []step
		do    func(context.Context, *Client) error
		op    string
	}{
		{"get", fail, func(ctx context.Context, c *Client) error { _, err := c.Get(ctx, key, Read{}); return err }, "get"},
		{"get, invalid key", nil, func(ctx context.Context, c *Client) error { _, err := c.Get(ctx, kv.Key{}, Read{}); return err }, "get"},
		{
			"get with a truncated body",
			[]step{{status: 300, body: "{"}},
			func(ctx context.Context, c *Client) error { _, err := c.Get(ctx, key, Read{}); return err }, "get",
		},
		{"head", fail, func(ctx context.Context, c *Client) error { _, err := c.Head(ctx, key, Read{}); return err }, "head"},
		{"put", fail, func(ctx context.Context, c *Client) error { _, err := c.Put(ctx, key, Value{}, Write{}); return err }, "put"},
		{"put too late", nil, func(_ context.Context, c *Client) error { _, err := c.Put(ended, key, Value{}, Write{}); return err }, "put"},
		{"blind put", fail, func(ctx context.Context, c *Client) error {
			_, err := c.Put(ctx, key, Value{}, Write{Blind: true})
			return err
		}, "put"},
		{"delete", fail, func(ctx context.Context, c *Client) error { _, err := c.Delete(ctx, key, Write{}); return err }, "delete"},
		{"update", fail, func(ctx context.Context, c *Client) error { _, err := c.Update(ctx, key, nothing, Write{}); return err }, "get"},
		{
			"update that runs out of time",
			[]step{{status: 200}, {status: 412}},
			func(ctx context.Context, c *Client) error {
				ctx, cancel := context.WithTimeout(ctx, ms)
				defer cancel()
				_, err := c.Update(ctx, key, nothing, Write{})
				return err
			}, "put",
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				tr := &transport{steps: tt.steps}
				err := tt.do(t.Context(), newTestClient(t, Config{Transport: tr, Attempts: 1}, "http://a"))
				if e, ok := err.(*Error); !ok || e.Op != tt.op { //nolint:errorlint // the error must not be wrapped
					t.Errorf("%T: %v; want an *Error of %s", err, err, tt.op)
				}
				if errors.Is(err, context.Canceled) != (tt.name == "put too late") {
					t.Errorf("%v", err)
				}
			})
		})
	}
}

func TestPutSendsAll(t *testing.T) {
	id := kv.NewWriteID(time.UnixMilli(1), func() uint64 { return 7 })
	c, tr := newScriptedClient(t, step{status: 204, header: "X-Starling-Siblings: 2"})
	v := Value{Data: []byte("milk"), ContentType: "text/plain", Meta: map[string]string{"author": "ann", "x.y!": "żółw"}}
	got, err := c.Put(t.Context(), key, v, Write{Blind: true, WriteID: id})
	if err != nil || got.Siblings != 2 || got.WriteID != id {
		t.Errorf("got %+v, %v", got, err)
	}
	h := tr.requests[0].header
	if h.Get("X-Starling-Write-Id") != id.String() || h.Get("Content-Type") != "text/plain" || h.Get("X-Starling-Meta-Author") != "ann" ||
		h.Get("X-Starling-Meta-X.y!") != "żółw" {
		t.Errorf("headers %v", h)
	}
}

// Update retries after a conflict, and stores only the result that was computed from the latest value.
func TestUpdate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, tr := newScriptedClient(t,
			step{status: 404, header: "X-Starling-Context: none"},
			step{status: 412, body: `{"code":"precondition","outcome":"not_applied"}`},
			step{status: 200, body: "eggs", header: "ETag: \"e\""},
			step{status: 204},
		)
		var seen []int
		_, err := c.Update(t.Context(), key, func(o Object) (Value, error) {
			seen = append(seen, len(o.Siblings))
			v := Value{Data: []byte("milk")}
			for _, s := range o.Siblings {
				v.Data = append(append(v.Data, ' '), s.Data...)
			}
			return v, nil
		}, Write{})
		if err != nil || !slices.Equal(seen, []int{0, 1}) {
			t.Fatalf("saw %v, %v", seen, err)
		}
		first, last := tr.requests[1], tr.requests[3]
		if first.header.Get("If-None-Match") != "*" || first.header.Get("X-Starling-Context") != "none" || first.body != "milk" {
			t.Errorf("first write: %+v", first)
		}
		if last.header.Get("If-Match") != `"e"` || last.header.Get("If-None-Match") != "" || last.body != "milk eggs" {
			t.Errorf("last write: %+v", last)
		}
		if first.header.Get("X-Starling-Write-Id") == last.header.Get("X-Starling-Write-Id") {
			t.Error("two different values were written with the same write id")
		}
	})
}

func TestUpdateEnds(t *testing.T) {
	enough := errors.New("enough")
	tests := []struct {
		name   string
		steps  []step
		change error
		want   func(error) bool
	}{
		{"by the caller", []step{{status: 200}}, enough, func(err error) bool { return errors.Is(err, enough) }},
		{"by a failed read", []step{{status: 400}}, nil, func(err error) bool { return CodeOf(err) == kv.CodeBadRequest }},
		{
			"by a write that may have happened",
			[]step{{status: 200}, {err: errors.New("reset")}, {status: 412}},
			nil,
			func(err error) bool { return OutcomeOf(err) == kv.Unknown },
		},
		{
			"by too many collisions", slices.Repeat([]step{{status: 200}, {status: 412}}, maxUpdateRounds), nil,
			func(err error) bool { return CodeOf(err) == kv.CodePrecondition },
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, tr := newScriptedClient(t, tt.steps...)
				_, err := c.Update(t.Context(), key, func(Object) (Value, error) { return Value{}, tt.change }, Write{})
				if err == nil || !tt.want(err) || len(tr.requests) != len(tt.steps) {
					t.Errorf("after %d requests: %v", len(tr.requests), err)
				}
			})
		})
	}
}

func TestResponsesFromOtherServers(t *testing.T) {
	tests := []struct {
		step step
		want string
		code kv.Code
	}{
		{step{status: 400, body: "<html>\n  no  </html>"}, "status 400: <html> no </html>", kv.CodeBadRequest},
		{step{status: 413}, "status 413 Request Entity Too Large", kv.CodeTooLarge},
		{step{status: 428, body: `{"error":"x"}`}, `status 428: {"error":"x"}`, kv.CodeContextRequired},
		{step{status: 302, header: "Location: http://elsewhere"}, "status 302 Found", kv.CodeBadRequest},
		{step{status: 304}, "status 304 Not Modified", kv.CodeBadRequest},
	}
	for _, tt := range tests {
		c, tr := newScriptedClient(t, tt.step)
		_, err := c.Get(t.Context(), key, Read{})
		var nodeErr *kv.Error
		if !errors.As(err, &nodeErr) || nodeErr.Message != tt.want || nodeErr.Code != tt.code || len(tr.requests) != 1 {
			t.Errorf("%d: %v, want %q", tt.step.status, err, tt.want)
		}
	}
	c, _ := newScriptedClient(t, step{status: 300, body: `{"siblings":`})
	if _, err := c.Get(t.Context(), key, Read{}); err == nil {
		t.Error("a truncated list of siblings was accepted")
	}
}

func TestGetOne(t *testing.T) {
	c, _ := newScriptedClient(t, step{status: 200, body: "milk"}, step{status: 300, body: listOfTwo}, step{status: 404})
	if v, err := c.GetOne(t.Context(), key, Read{}); err != nil || string(v.Data) != "milk" {
		t.Errorf("one value: %+v, %v", v, err)
	}
	_, err := c.GetOne(t.Context(), key, Read{})
	if !errors.Is(err, ErrSiblings) || !strings.Contains(err.Error(), "get b/k: 2 siblings") || IsNotFound(err) {
		t.Errorf("two values: %v", err)
	}
	if _, err := c.GetOne(t.Context(), key, Read{}); !IsNotFound(err) {
		t.Errorf("no value: %v", err)
	}
}

func TestGetMerged(t *testing.T) {
	enough := errors.New("enough")
	c, _ := newScriptedClient(t, step{status: 200, body: "milk"}, step{status: 300, body: listOfTwo}, step{status: 404})
	merge := func(all []Sibling) (Value, error) { return all[0].Value, enough }
	if v, err := c.GetMerged(t.Context(), key, merge, Read{}); err != nil || string(v.Data) != "milk" {
		t.Errorf("one value: %+v, %v", v, err)
	}
	if v, err := c.GetMerged(t.Context(), key, merge, Read{}); err != enough || string(v.Data) != "milk" { //nolint:errorlint // unwrapped
		t.Errorf("two values: %+v, %v", v, err)
	}
	if _, err := c.GetMerged(t.Context(), key, merge, Read{}); !IsNotFound(err) {
		t.Errorf("no value: %v", err)
	}
}

func TestReadValue(t *testing.T) {
	v, err := ReadValue(iotest.OneByteReader(strings.NewReader("milk")))
	if back, readErr := io.ReadAll(v.Reader()); err != nil || readErr != nil || string(back) != "milk" {
		t.Errorf("%q, %v, %v", back, err, readErr)
	}
	if _, err := ReadValue(iotest.ErrReader(io.ErrUnexpectedEOF)); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("a reader that fails: %v", err)
	}
	endless := iotest.DataErrReader(io.MultiReader(strings.NewReader(strings.Repeat("x", MaxValue)), strings.NewReader("x")))
	if _, err := ReadValue(endless); err == nil || !strings.Contains(err.Error(), "in parts") {
		t.Errorf("a reader with too much data: %v", err)
	}
}
