package client_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/kv"
)

const sessionHeader = "X-Starling-Session"

func TestSessionKeepsTheLargestToken(t *testing.T) {
	sent := make(chan string, 1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		sent <- r.Header.Get(sessionHeader)
		w.Header().Set(sessionHeader, path.Base(r.URL.Path))
		w.WriteHeader(http.StatusNotFound)
	}))
	defer server.Close()
	c, err := client.New([]string{server.URL}, client.Config{Attempts: 1, Discovery: client.DiscoveryOff})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	s := c.Session("")
	for _, step := range []struct{ sends, receives string }{{"new", "s2"}, {"s2", "s1"}, {"s2", "s3"}, {"s3", "s3"}} {
		_, _ = s.Get(t.Context(), kv.Key{Bucket: "b", Name: step.receives}, client.Read{})
		if got := <-sent; got != step.sends {
			t.Errorf("sent %q, want %q", got, step.sends)
		}
	}
}

func TestSessionsOverHTTP(t *testing.T) {
	cluster := clienttest.New(t)
	s, key := cluster.Client.Session(""), kv.Key{Bucket: "b", Name: "k"}
	if _, err := s.Put(t.Context(), key, client.Value{Data: []byte("v")}, client.Write{}); err != nil {
		t.Fatal(err)
	}
	token := s.Token()
	for _, test := range []struct {
		method, target, token, body string
		status                      int
		text                        string
	}{
		{"GET", "/v1/kv/b/k?r=1", token, "", 200, "v"},
		{"GET", "/v1/kv/b/missing", "new", "", 404, "not_found"},
		{"PUT", "/v1/kv/b/lock?exclusive=true", "new", "v", 204, ""},
		{"POST", "/v1/batch", "new", `{"requests":[{"get":"b/k"}]}`, 200, `"status":200`},
		{"POST", "/v1/batch", "new", `{"requests":[{"put":"b/other","value":"v"}]}`, 200, `"status":204`},
		{"GET", "/v1/kv/b/k", "", "", 400, "bad_session"},
		{"PUT", "/v1/kv/b/k", "s17" + token[3:], "v", 400, "bad_session"},
		{"PUT", "/v1/kv/b/k?w=1", token, "v", 400, "w=quorum"},
		{"GET", "/v1/kv/b/k?sloppy=true", token, "", 400, "omit sloppy"},
		{"DELETE", "/v1/kv/b/k?items=true", token, "", 400, sessionHeader},
		{"GET", "/v1/kv/b", token, "", 400, sessionHeader},
		{"GET", "/v1/set/b/k", token, "", 400, sessionHeader},
	} {
		req := httptest.NewRequestWithContext(t.Context(), test.method, test.target, strings.NewReader(test.body))
		req.Header.Set(sessionHeader, test.token)
		resp := httptest.NewRecorder()
		cluster.ServeHTTP(resp, req)
		body, _ := io.ReadAll(resp.Body)
		if got := resp.Header().Get(sessionHeader); resp.Code != test.status || !strings.Contains(string(body), test.text) ||
			(resp.Code != http.StatusBadRequest && got < token) {
			t.Errorf("%s %s: %d %s with the token %q", test.method, test.target, resp.Code, body, got)
		}
	}
}
