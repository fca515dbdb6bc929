package bench

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// roundTrip runs one request against a test server with the given response, and returns the request that the
// server saw.
func roundTrip(
	t *testing.T, h *HTTP, status int, header map[string]string, body string, do func(Conn) (Reply, error),
) (requested string, a Reply, err error) {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		value, _ := io.ReadAll(r.Body)
		requested = strings.Join([]string{
			r.Method, r.RequestURI, r.Header.Get(headerContext), r.Header.Get(headerWriteID), r.UserAgent() + string(value),
		}, "|")
		for name, v := range header {
			w.Header().Set(name, v)
		}
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
	}))
	defer server.Close()
	h.Endpoints, h.Bucket, h.Timeout = []string{"http://127.0.0.1:1", server.URL}, "b", time.Second
	c, err := h.Dial(t.Context(), 1)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	a, err = do(c)
	a.Token = append([]byte(nil), a.Token...)
	return requested, a, err
}

func TestHTTP(t *testing.T) {
	get := func(c Conn) (Reply, error) { return c.Get([]byte("k1")) }
	put := func(c Conn) (Reply, error) { return c.Put([]byte("k1"), []byte("value"), []byte("tok")) }
	query := HTTP{Query: url.Values{"r": {"2"}}, WriteQuery: url.Values{"sync": {"true"}}, WriteID: func() string { return "id" }}
	for name, tt := range map[string]struct {
		h         HTTP
		do        func(Conn) (Reply, error)
		status    int
		header    map[string]string
		body      string
		requested string
		want      Reply
		err       string
	}{
		"get": {
			do: get, status: 200, header: map[string]string{headerContext: "tok2"}, body: "value",
			requested: "GET|/v1/kv/b/k1|||", want: Reply{Found: true, Siblings: 1, Token: []byte("tok2")},
		},
		"get missing key":  {do: get, status: 404, requested: "GET|/v1/kv/b/k1|||", want: Reply{Siblings: 1}},
		"get with a query": {h: query, do: get, status: 200, requested: "GET|/v1/kv/b/k1?r=2|||", want: Reply{Found: true, Siblings: 1}},
		"get with a header": {
			h: HTTP{Headers: []string{"User-Agent: test"}}, do: get, status: 200,
			requested: "GET|/v1/kv/b/k1|||test", want: Reply{Found: true, Siblings: 1},
		},
		"get of siblings": {
			do: get, status: 300, header: map[string]string{headerSiblings: "3"},
			requested: "GET|/v1/kv/b/k1|||", want: Reply{Found: true, Siblings: 3},
		},
		"put": {do: put, status: 204, requested: "PUT|/v1/kv/b/k1|tok||value", want: Reply{Found: true, Siblings: 1}},
		"put with all options": {
			h: query, do: put, status: 204,
			requested: "PUT|/v1/kv/b/k1?r=2&sync=true|tok|id|value", want: Reply{Found: true, Siblings: 1},
		},
		"refused": {
			do: put, status: 503, body: `{"code":"overloaded"}`,
			requested: "PUT|/v1/kv/b/k1|tok||value", err: "the server responded with 503 overloaded",
		},
		"error without JSON": {do: get, status: 500, body: `oops`, requested: "GET|/v1/kv/b/k1|||", err: "the server responded with 500"},
	} {
		requested, got, err := roundTrip(t, &tt.h, tt.status, tt.header, tt.body, tt.do)
		if requested != tt.requested {
			t.Errorf("%s: request %q, want %q", name, requested, tt.requested)
		}
		if tt.err != "" {
			if _, ok := errors.AsType[*StatusError](err); !ok || err.Error() != tt.err {
				t.Errorf("%s: error %v, want %q", name, err, tt.err)
			}
			continue
		}
		if err != nil || got.Found != tt.want.Found || got.Siblings != tt.want.Siblings || string(got.Token) != string(tt.want.Token) {
			t.Errorf("%s: got %+v, %v; want %+v", name, got, err, tt.want)
		}
	}
}

func TestHTTPConnectionErrors(t *testing.T) {
	h := &HTTP{}
	_, _, err := roundTrip(t, h, 200, map[string]string{"Connection": "close"}, "", func(c Conn) (Reply, error) { return c.Get([]byte("k")) })
	if !errors.Is(err, errClosing) {
		t.Errorf("a response with Connection: close gave: %v", err)
	}
	if _, err := h.Dial(t.Context(), 0); err == nil {
		t.Error("Dial succeeded although nothing is listening")
	}
	h.Endpoints = []string{"127.0.0.1:8701"}
	if _, err := h.Dial(context.Background(), 0); err == nil || !strings.Contains(err.Error(), "http://host:port") {
		t.Errorf("an endpoint without a scheme: %v", err)
	}
}

func TestRouted(t *testing.T) {
	var requested [2]atomic.Int64
	r := &Routed{
		HTTP: HTTP{Bucket: "b", Timeout: 5 * time.Second},
		Node: func(key []byte) int { return int(key[len(key)-1]-'0') % 2 },
	}
	for i := range requested {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
			if place := int(q.URL.Path[len(q.URL.Path)-1]-'0') % 2; place != i {
				t.Errorf("node %d was asked for %s", i, q.URL.Path)
			}
			requested[i].Add(1)
			if q.Method == http.MethodPut {
				w.WriteHeader(http.StatusNoContent)
			}
		}))
		defer server.Close()
		r.Endpoints = append(r.Endpoints, server.URL)
	}
	conn, err := r.Dial(t.Context(), 7)
	if err != nil {
		t.Fatal(err)
	}
	for _, key := range []string{"k1", "k2", "k3", "k4"} {
		_, putErr := conn.Put([]byte(key), []byte("v"), nil)
		a, err := conn.Get([]byte(key))
		if putErr != nil || err != nil || !a.Found {
			t.Errorf("%s: %v, %v", key, putErr, err)
		}
	}
	if err := conn.Close(); err != nil || requested[0].Load() != 4 || requested[1].Load() != 4 {
		t.Errorf("%v; %d and %d requests", err, requested[0].Load(), requested[1].Load())
	}
	r.Endpoints[1] = "http://127.0.0.1:1"
	if _, err := r.Dial(t.Context(), 0); err == nil || !strings.Contains(err.Error(), "refused") {
		t.Errorf("dialing a node that is down: %v", err)
	}
}
