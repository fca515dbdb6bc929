package node

import (
	"encoding/json"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/index"
)

func newAdminUser(t *testing.T, at *Node, bucket string) endUser {
	t.Helper()
	return endUser{t, at.ClientURL() + "/v1", secret.AdminToken(at.currentSecrets()[0]), bucket}
}

func (u endUser) createIndex(name, definition string) {
	u.t.Helper()
	u.expect(200, "PUT", "/buckets/BUCKET/indexes/"+name, definition)
	waitFor(u.t, "the build", func() bool {
		return !strings.Contains(u.expect(200, "GET", "/buckets/BUCKET/indexes", ""), `"ready":false`)
	})
}

// expectRows follows a query through all its pages, checks the keys, and returns the responses.
func (u endUser) expectRows(query, want string) (responses string) {
	u.t.Helper()
	var got []string
	for after := ""; ; {
		var page struct {
			Keys []string `json:"keys"`
			Next string   `json:"next"`
		}
		body := u.expect(200, "GET", "/kv/BUCKET?"+query+"&after="+url.QueryEscape(after), "")
		if err := json.Unmarshal([]byte(body), &page); err != nil {
			u.t.Fatal(err)
		}
		if got, responses, after = append(got, page.Keys...), responses+body, page.Next; after == "" {
			break
		}
	}
	if strings.Join(got, " ") != want {
		u.t.Errorf("%s in %s: got %v, want %s", query, u.bucket, got, want)
	}
	return responses
}

func TestQueriesOverHTTP(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	large, tooLong := strings.Repeat("x", 64<<10), fmt.Sprintf(`{"s": %q}`, strings.Repeat("x", index.MaxValueBytes+1))
	for bucket, properties := range map[string]string{"users": `{"policy": "lww"}`, "users~one": `{"policy": "lww", "home": true}`} {
		u := newAdminUser(t, nodes[0], bucket)
		u.expect(200, "PUT", "/buckets/BUCKET", properties)
		u.expect(204, "PUT", "/kv/BUCKET/ann?w=all", `{"s": "a", "n": 18446744073709551615}`)
		u.expect(204, "PUT", "/kv/BUCKET/bob?w=all", `{"padding": "`+large+`", "s": "b", "n": 18446744073709551614}`)
		u.expect(204, "PUT", "/kv/BUCKET/old?w=all", tooLong)
		u.createIndex("s", `{"json": "/s"}`)
		u.createIndex("n", `{"json": "/n", "type": "number"}`)
		u.expect(200, "PUT", "/buckets/BUCKET", u.expect(200, "GET", "/buckets/BUCKET", ""))
		u.expect(204, "PUT", "/kv/BUCKET/cat", `{"padding": "`+large+`", "s": ["", "b"], "n": -1.5}`)
		u.expect(204, "PUT", "/kv/BUCKET/dan", `{"s": "a", "n": "9"}`)
		u.expect(204, "PUT", "/kv/BUCKET/text", `s`)
		for _, options := range []string{"", "&limit=1", "&limit=2&include=values", "&limit=3&include=metadata"} {
			u.expectRows("index=s"+options, "cat ann dan bob cat")
			u.expectRows("index=s&order=desc&start=a"+options, "cat bob dan ann")
			u.expectRows("index=s&equals="+options, "cat")
			u.expectRows("index=s&end=b&prefix=d"+options, "dan")
			u.expectRows("index=n&start=-2&end=18446744073709551615"+options, "cat bob")
		}
		if !strings.Contains(u.expectRows("index=n&equals=-15e-1&include=values", "cat"), large) {
			t.Error("the row lacks its large value")
		}
		u.expect(204, "PUT", "/kv/BUCKET/bob", `{"s": "z"}`)
		u.expect(204, "DELETE", "/kv/BUCKET/cat", "")
		u.expectRows("index=s", "ann dan bob")
		u.expect(413, "PUT", "/kv/BUCKET/new", tooLong)
		if list := u.expect(200, "GET", "/buckets/BUCKET/indexes", ""); !strings.Contains(list, `"ready":true,"progress":1,"skipped":1}]`) {
			t.Errorf("the older value is not counted once: %s", list)
		}
		u.checkIndexRefusals()
	}
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	u := newAdminUser(t, nodes[1], "users")
	u.expectRows("index=s", "ann dan bob")
	u.createIndex("again", `{"json": "/s"}`)
	u.expectRows("index=again&equals=z", "bob")
	u.expect(200, "DELETE", "/buckets/BUCKET/indexes/s", "")
	u.expect(404, "GET", "/kv/BUCKET?index=s", "")
}

func (u endUser) checkIndexRefusals() {
	for _, query := range []string{
		"equals=a", "index=", "index=s&equals=a&start=a", "index=s&start=b&end=a", "index=n&start=10&end=9", "index=n&equals=a",
		"index=s&end=", "index=n&end=", "index=s&equals=a&end=",
		"index=s&group=g", "index=s&after=ann", "index=s&siblings=true", "index=s&any_n=true", "index=s&equals=" + strings.Repeat("x", 513),
	} {
		u.expect(400, "GET", "/kv/BUCKET?"+query, "")
	}
	for _, definition := range []string{`{}`, `{"json": "s"}`, `{"json": "/~"}`, `{"json": "/s", "type": "date"}`, `{"json": "/s", "x": 1}`} {
		u.expect(400, "PUT", "/buckets/BUCKET/indexes/other", definition)
	}
	u.expect(400, "PUT", "/buckets/BUCKET/indexes/a%20b", `{"json": "/s"}`)
	u.expect(400, "PUT", "/buckets/plain/indexes/s", `{"json": "/s", "per_group": true}`)
	u.expect(400, "DELETE", "/buckets/BUCKET/indexes", "")
	u.expect(200, "PUT", "/buckets/BUCKET/indexes/s", `{"json": "/s", "type": "string"}`)
	u.expect(409, "PUT", "/buckets/BUCKET/indexes/s", `{"json": "/n"}`)
	u.expect(404, "DELETE", "/buckets/BUCKET/indexes/other", "")
}

// Anybody can put keys into ann's group by using her tag. Those must not change a single byte of her responses.
func TestLimitedTokenQueriesOwnKeys(t *testing.T) {
	t.Parallel()
	admin := newAdminUser(t, startCluster(t, 1)[0], "app~tag")
	admin.expect(200, "PUT", "/access", `{"closed": true}`)
	admin.createIndex("own", `{"json": "/s", "per_group": true}`)
	admin.createIndex("shared", `{"json": "/s"}`)
	var derived struct {
		Token string `json:"token"`
	}
	body := admin.expect(200, "POST", "/tokens/derive", `{"role": "write", "bucket": "BUCKET", "prefix": "{ann}/"}`)
	if err := json.Unmarshal([]byte(body), &derived); err != nil {
		t.Fatal(err)
	}
	ann := endUser{t, admin.url, derived.Token, admin.bucket}
	ann.expect(204, "PUT", "/kv/BUCKET/{ann}/1", `{"s": "b"}`)
	ann.expect(204, "PUT", "/kv/BUCKET/{ann}/2", `{"s": "d"}`)
	queryAll := func() string {
		return ann.expectRows("index=own&group=ann&limit=1", "{ann}/1 {ann}/2") + ann.expectRows("index=own&group=ann&equals=c", "") +
			ann.expectRows("index=own&group=ann&limit=1&order=desc&include=values", "{ann}/2 {ann}/1") +
			ann.expectRows("index=own&group=ann&prefix={ann}/2", "{ann}/2")
	}
	before := queryAll()
	for _, name := range []string{"{bob}/", "bob/{ann}/", "{ann}"} {
		for _, v := range []string{"a", "c", "e"} {
			admin.expect(204, "PUT", "/kv/BUCKET/"+name+v, fmt.Sprintf(`{"s": %q, "x": %q}`, v, foreignValue))
		}
	}
	admin.expectRows("index=own&group=ann&equals=c", "bob/{ann}/c {ann}c")
	if after := queryAll(); after != before {
		t.Errorf("other keys have changed the responses from\n%s to\n%s", before, after)
	}
	for _, query := range []string{"index=shared", "index=own", "index=own&group=bob", "index=own&group=ann&prefix=bob/", "group=ann"} {
		ann.expect(403, "GET", "/kv/BUCKET?"+query, "")
	}
	ann.expect(400, "GET", "/kv/BUCKET?index=shared&group=ann", "")
	ann.expect(400, "GET", "/kv/BUCKET?index=", "")
	ann.expect(403, "DELETE", "/kv/BUCKET?index=own", "")
	ann.expect(403, "GET", "/buckets/BUCKET/indexes", "")
}
