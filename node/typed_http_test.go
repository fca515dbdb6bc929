package node

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"
)

// What clients do over HTTP at one node shows at the others.
func TestItemsOverHTTPOnRealNodes(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	ask := func(i int, method, target, body string) string {
		t.Helper()
		r, err := http.NewRequestWithContext(t.Context(), method, nodes[i].ClientURL()+target, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		answer, err := io.ReadAll(resp.Body)
		if err != nil {
			t.Fatal(err)
		}
		return fmt.Sprintf("%d %s", resp.StatusCode, strings.TrimSpace(string(answer)))
	}
	defer http.DefaultClient.CloseIdleConnections()
	for i, s := range []struct{ method, target, body, want string }{
		{"POST", "/counter/site/visits", `{"add": 5}`, `200 {"value":5}`},
		{"POST", "/counter/site/visits", `{"add": 7}`, `200 {"value":12}`},
		{"GET", "/kv/site/visits", "", "200 12"},
		{"POST", "/set/cart/ann", `{"add": ["milk", "tea"], "remove": ["egg"]}`, `200 {"added":2,"removed":0}`},
		{"GET", "/set/cart/ann?after=milk&limit=100", "", `200 {"items":["tea"]}`},
		{"POST", "/hash/cart/ann", `{"set": {"name": "Ann"}, "add": {"logins": 1}}`, `200 {"added":2,"removed":0,"values":{"logins":1}}`},
		{"GET", "/hash/cart/ann?field=name", "", "200 Ann"},
		{"POST", "/zset/game/top", `{"set": {"ann": 12.5, "cid": 3}, "add": {"bob": 1}}`, `200 {"added":3,"removed":0,"values":{"bob":1}}`},
		{"GET", "/zset/game/top?by=score&from=2&limit=1", "", `200 {"items":[{"item":"cid","score":3}],"next":"3/cid"}`},
		{"GET", "/zset/game/top?by=score&order=desc&after=12.5/ann", "", `200 {"items":[{"item":"cid","score":3},{"item":"bob","score":1}]}`},
		{"DELETE", "/kv/cart/ann?items=true", "", "204 "},
		{"GET", "/set/cart/ann", "", `200 {"items":[]}`},
		{"POST", "/expire/cart/ann", `{"ttl": "30m"}`, "404"},
		{"PUT", "/kv/lock/job?exclusive=true&ttl=1s", "me", "204 "},
		{"PUT", "/kv/lock/job?exclusive=true&ttl=1s", "you", "412"},
	} {
		if got := ask(i%3, s.method, s.target, s.body); got != s.want && (s.want[0] != '4' || !strings.HasPrefix(got, s.want)) {
			t.Errorf("%s %s %s: %s\nwant %s", s.method, s.target, s.body, got, s.want)
		}
	}
	deadline := time.Now().Add(10 * time.Second)
	for ask(1, "PUT", "/kv/lock/job?exclusive=true", "you") != "204 " {
		if time.Now().After(deadline) {
			t.Fatal("the lock does not end")
		}
	}
}
