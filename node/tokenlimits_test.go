package node

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

// newBackend turns authentication on, and returns a user of the bucket b who has a new token.
func newBackend(t *testing.T, n *Node, g access.Grant) endUser {
	t.Helper()
	text, _, _, err := n.AccessAdmin().Create(t.Context(), g)
	if err == nil {
		_, err = n.AccessAdmin().Set(t.Context(), true)
	}
	if err != nil {
		t.Fatal(err)
	}
	return endUser{t, n.AdminURL() + "/v1", text, "b"}
}

func (u endUser) deriveLimited(limits string) endUser {
	u.t.Helper()
	var out schema.DerivedToken
	body := u.expect(200, "POST", "/tokens/derive", `{"role": "write", "bucket": "b", "prefix": "a/", `+limits+`}`)
	if err := json.Unmarshal([]byte(body), &out); err != nil {
		u.t.Fatal(err)
	}
	u.token = out.Token
	return u
}

func TestDerivedTokenLimits(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	backend := newBackend(t, nodes[0], access.Grant{Role: access.Admin})
	backend.expect(200, "PUT", "/buckets/b", `{"w": "all"}`)
	large := strings.Repeat("x", 200_000)
	uploader, downloader := backend.deriveLimited(`"byte_rate": 1024`), backend.deriveLimited(`"byte_rate": 1025`)
	uploader.expect(204, "PUT", "/kv/b/a/k", large)
	downloader.expect(200, "GET", "/kv/b/a/k", "")
	for _, u := range []endUser{uploader, downloader} {
		for _, target := range []string{"/kv/b/a/k", "/kv/b?prefix=a/", "/watch/b?prefix=a/&wait=1s"} {
			u.expect(429, "GET", target, "")
		}
		u.expect(429, "POST", "/batch", `{"requests": [{"get": "b/a/k"}]}`)
	}

	u := backend.deriveLimited(`"max_value": 4, "no_overrides": true`)
	u.expect(204, "PUT", "/kv/b/a/1?w=quorum", "1234")
	u.expect(413, "PUT", "/kv/b/a/1", "12345")
	for name, size := range map[string]int{"X-Starling-Meta-A": 3, "Content-Type": 200} {
		header := map[string]string{"Authorization": "Bearer " + u.token, name: strings.Repeat("x", size)}
		if got := doRequest(t, "PUT", u.url+"/kv/b/a/1", header, strings.NewReader("v")); got.status != 413 {
			t.Errorf("%s: got %d %s", name, got.status, got.body)
		}
	}
	chunked := io.MultiReader(strings.NewReader("12345"))
	if got := doRequest(t, "PUT", u.url+"/kv/b/a/1", map[string]string{"Authorization": "Bearer " + u.token}, chunked); got.status != 413 {
		t.Errorf("a chunked value: got %d %s", got.status, got.body)
	}
	for _, query := range []string{"w=1", "%77=all", "r=1", "n=1", "sloppy=true", "sync=false", "ttl=1h"} {
		u.expect(403, "PUT", "/kv/b/a/1?"+query, "v")
		u.expect(403, "POST", "/batch?"+query, `{"requests": [{"get": "b/a/k"}]}`)
	}
	for fields, status := range map[string]int{`"12345"`: 413, `"v", "ttl": "1h"`: 403, `"v", "meta": {"a": "123"}`: 413} {
		requests := `"requests": [{"put": "b/a/1", "value": ` + fields + `}]}`
		u.expect(status, "POST", "/batch", `{"atomic": true, `+requests)
		if got := u.expect(200, "POST", "/batch", "{"+requests); !strings.Contains(got, fmt.Sprintf(`"status":%d`, status)) {
			t.Errorf("%s: %s", fields, got)
		}
	}
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	backend.expect(204, "PUT", "/kv/b/a/2?w=quorum", "v")
	u.expect(503, "PUT", "/kv/b/a/3?w=quorum", "v") // the bucket's w applies
	got := u.expect(200, "POST", "/batch?w=quorum", `{"requests": [{"put": "b/a/4", "value": "v"}]}`)
	if !strings.Contains(got, `"status":503`) {
		t.Errorf("a batch has lowered the bucket's w: %s", got)
	}
}

func TestTokenWithoutOverridesMayOnlyKeepAnExpiry(t *testing.T) {
	t.Parallel()
	backend := newBackend(t, startCluster(t, 1)[0], access.Grant{Role: access.Admin})
	backend.expect(200, "PUT", "/buckets/b", `{"home": true}`)
	u, expiry := backend.deriveLimited(`"no_overrides": true`), time.Now().Add(time.Hour).UTC()
	kept, later := expiry.Format(time.RFC3339Nano), expiry.Add(time.Minute).Format(time.RFC3339Nano)
	backend.expect(204, "PUT", "/kv/b/a/k?expires="+kept, "v")
	u.expect(403, "PUT", "/kv/b/a/k?overwrite=true&expires="+kept, "v")
	header := map[string]string{"Authorization": "Bearer " + u.token}
	header["If-Match"] = doRequest(t, "GET", u.url+"/kv/b/a/k", header, nil).header.Get("ETag")
	for _, c := range []struct {
		expires string
		status  int
	}{{"never", 403}, {later, 403}, {kept, 204}, {later, 412}} {
		if got := doRequest(t, "PUT", u.url+"/kv/b/a/k?expires="+c.expires, header, strings.NewReader("v")); got.status != c.status {
			t.Errorf("expires=%s: got %d %s, want %d", c.expires, got.status, got.body, c.status)
		}
	}
}

func TestBulkRoutesFollowTheRate(t *testing.T) {
	t.Parallel()
	const keys = 20
	u := newBackend(t, startCluster(t, 1)[0], access.Grant{Role: access.Admin, Rate: keys})
	u.expect(200, "PUT", "/buckets/c", `{"policy": "lww"}`)
	var lines strings.Builder
	for i := range keys {
		fmt.Fprintf(&lines, `{"key": "k%d", "type": "value", "values": [{"data": "v"}]}`+"\n", i)
	}
	began := time.Now()
	if u.expect(200, "POST", "/import/b", lines.String()); time.Since(began) < time.Second/2 {
		t.Errorf("the import took only %v", time.Since(began))
	}
	for _, request := range []string{
		"GET /export/b?", "GET /kv/b?include=values&", "POST /copy/c?from=b&", "POST /drop/c?all=true&", "DELETE /kv/b?prefix=k&",
	} {
		method, target, _ := strings.Cut(request, " ")
		handled, pages := 0, 0
		for after := ""; pages == 0 || after != ""; pages++ {
			var page struct {
				Lines, Entries  []any
				Copied, Deleted int
				Next            string
			}
			if err := json.Unmarshal([]byte(u.expect(200, method, target+"after="+after, "")), &page); err != nil { //nolint:musttag // names match
				t.Fatal(err)
			}
			handled, after = handled+len(page.Lines)+len(page.Entries)+page.Copied+page.Deleted, page.Next
		}
		if handled != keys || pages < 2 {
			t.Errorf("%s: got %d keys in %d pages, want %d in several", request, handled, pages, keys)
		}
	}
}

func TestLastUseSurvivesRestartAndSpreads(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2)
	newBackend(t, nodes[1], access.Grant{Role: access.Read, Label: "shop", Until: time.Now().Add(time.Hour)}).expect(404, "GET", "/kv/b/k", "")
	stopped := nodes[1].cfg
	if err := nodes[1].Close(); err != nil {
		t.Fatal(err)
	}
	stopped.Seeds = []string{nodes[0].gossip.Address()}
	waitReady(t, startNode(t, stopped))
	waitFor(t, "the other node knows the last use", func() bool {
		got := nodes[0].AccessTable().Tokens(time.Now())
		return len(got) == 1 && got[0].Label == "shop" && !got[0].LastUsed.IsZero()
	})
}

func TestTransactionChangesItsToken(t *testing.T) {
	t.Parallel()
	n, grant := startModes(t, "standalone")[0], access.Grant{Role: access.Write}
	db := redis.NewClient(&redis.Options{Addr: n.RedisAddress(), Password: newBackend(t, n, grant).token, ReadTimeout: time.Minute})
	defer db.Close()
	tx := db.TxPipeline()
	count := tx.Incr(t.Context(), "k")
	tx.Auth(t.Context(), newBackend(t, n, grant).token)
	if _, err := tx.Exec(t.Context()); err != nil || count.Val() != 1 {
		t.Errorf("the transaction counted to %d: %v", count.Val(), err)
	}
}
