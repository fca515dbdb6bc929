package api

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

// Siblings from many writers have a long context. The advice must not be what overflows a proxy's buffer.
func TestAdviceYieldsToProxyBuffer(t *testing.T) {
	for actors, wantAdvice := range map[uint64]bool{3: true, 300: false} {
		result := threeSiblings(t)
		result.Token = vclock.Token{}
		for actor := range actors {
			result.Token.Seen = append(result.Token.Seen, newClock(actor+1, 1)...)
		}
		result.Token.Floor = result.Token.Seen
		w := startServer(t, fixedReadKV(result)).dial()
		w.send("GET /v1/kv/b/k HTTP/1.0\r\n\r\n")
		a := w.readResponse("GET")
		_ = w.Close()
		if a.status != 300 || a.Header.Get(schema.HeaderContext) == "" || (a.Header.Get(schema.HeaderAdvice) != "") != wantAdvice {
			t.Errorf("%d actors: got %d %v", actors, a.status, a.Header)
		}
	}
}

func TestNoRouteNamesTheRightPlace(t *testing.T) {
	n := startServer(t, &fakeKV{})
	for _, c := range []struct{ addr, path, want string }{
		{n.data, "/health", "/readyz"},
		{n.data, "/v1/healthz", "/readyz"},
		{n.admin, "/health/", "/readyz"},
		{n.data, "/metrics", "admin port"},
		{n.data, "/v1/explain/b/k", "admin port"},
		{n.data, "/", "the console is on the admin port"},
		{n.data, "/carts/ann", "/v1/kv/{bucket}/{key}"},
		{n.admin, "/carts/ann", "/v1/kv/{bucket}/{key}"},
	} {
		a := doVerbatim(t, c.addr, "GET", c.path, "")
		if a.status != 404 || !strings.Contains(a.body, `"no_route"`) || !strings.Contains(a.body, c.want) {
			t.Errorf("%s: got %d %s, want a mention of %s", c.path, a.status, a.body, c.want)
		}
	}
}
