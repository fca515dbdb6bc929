package node

import (
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/node/transport"
)

// documentUser sends requests for the keys of one bucket.
type documentUser struct {
	t      *testing.T
	node   *Node
	bucket string
}

// expect sends a line such as "PUT /kv/BUCKET/k body" with the given header names and values. The status and body of the response must
// together contain want, such as `409 {"code":"wrong_kind"`.
func (u documentUser) expect(line, want string, headers ...string) response {
	u.t.Helper()
	parts, header := strings.SplitN(strings.ReplaceAll(line, "BUCKET", u.bucket)+" ", " ", 3), map[string]string{}
	for i := 0; i < len(headers); i += 2 {
		header[headers[i]] = headers[i+1]
	}
	res := doRequest(u.t, parts[0], u.node.ClientURL()+"/v1"+parts[1], header, strings.NewReader(strings.TrimSpace(parts[2])))
	if got := fmt.Sprint(res.status, " ", res.body); !strings.Contains(got, want) {
		u.t.Errorf("%s: %.150s: got %.400s, want %s", u.bucket, line, got, want)
	}
	return res
}

func newDocumentUser(t *testing.T, n *Node, bucket, properties string) documentUser {
	t.Helper()
	u := documentUser{t, n, bucket}
	u.expect("PUT /buckets/BUCKET "+properties, "200 ")
	return u
}

func errorReply(status int, code string) string { return fmt.Sprintf(`%d {"code":%q`, status, code) }

func TestPatch(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	for _, name := range []string{"plain", "app~tag", "app~one"} {
		u := newDocumentUser(t, nodes[0], name, `{"home": true}`)
		u.checkPatches()
		u.checkPatchRetries(nodes[1])
		u.checkPatchRefusals()
		u.checkPatchKeepsExpiry("")
	}
	newDocumentUser(t, nodes[0], "ttl~one", `{"home": true, "ttl": "2h", "policy": "lww"}`).checkPatchKeepsExpiry("&expires=never")
	documentUser{t, nodes[0], "app~tag"}.checkPatchesInBatches()
	documentUser{t, nodes[0], "leaderless"}.expect(`PATCH /kv/BUCKET/k?create=true {}`, "starling bucket set leaderless --home")

	nodes[0].NoteRelease(transport.Hello{Node: nodes[1].ID(), Release: release.V08, Generation: math.MaxInt64})
	documentUser{t, nodes[0], "plain"}.expect(`PATCH /kv/BUCKET/k?create=true {}`, "finish the upgrade")
}

func (u documentUser) checkPatches() {
	const key = "/kv/BUCKET/%7Ba%7Dann"
	u.expect("PATCH "+key+` {"a":1}`, errorReply(404, "not_found"))
	u.expect("GET "+key, "404 ")
	created := u.expect("PATCH "+key+`?create=true {"a":1,"b":null}`, `200 {"a":1}`, "If-None-Match", "*")
	if got := created.header.Get("Content-Type"); got != "application/json" {
		u.t.Errorf("a created document has the type %q", got)
	}
	large := strings.Repeat("x", 100_000)
	u.expect("PUT "+key+`?overwrite=true {"id":9007199254740993,"text":"`+large+`"}`, "204 ",
		"Content-Type", "application/ld+json", "X-Starling-Meta-Owner", "ann")
	patched := u.expect("PATCH "+key+` {"n":1}`, `200 {"id":9007199254740993,"text":"`+large+`","n":1}`,
		"Content-Type", "application/merge-patch+json")
	stored := u.expect("GET "+key, "200 "+patched.body)
	for _, name := range []string{"ETag", "X-Starling-Checksum", "Content-Type", "X-Starling-Meta-Owner"} {
		if got := patched.header.Get(name); got == "" || got != stored.header.Get(name) {
			u.t.Errorf("%s is %q after the patch, and %q in a read", name, got, stored.header.Get(name))
		}
	}
	u.expect("PATCH "+key+` {"text":null}`, errorReply(412, "precondition"), "If-Match", created.header.Get("ETag"))
	u.expect("PATCH "+key+` {"text":null}`, `200 {"id":9007199254740993,"n":1}`, "If-Match", patched.header.Get("ETag"))
}

func (u documentUser) checkPatchRetries(other *Node) {
	const key, header = "/kv/BUCKET/%7Ba%7Dretried", "X-Starling-Write-Id"
	refused, id, retrier := newWriteIDHeader()[header], newWriteIDHeader()[header], documentUser{u.t, other, u.bucket}
	u.expect("PATCH "+key+` {"n":0}`, "404 ", header, refused)
	u.expect("PATCH "+key+`?create=true {"n":1}`, `200 {"n":1}`, header, id)
	u.expect("PATCH "+key+` {"n":2}`, `200 {"n":2}`)
	retrier.expect("PATCH "+key+` {"n":0}`, "404 ", header, refused)
	retrier.expect("PATCH "+key+`?create=true {"n":1}`, `200 {"n":2}`, header, id)
	retrier.expect("PATCH "+key+`?create=true {"n":3}`, errorReply(409, "write_id_reused"), header, id)
	u.expect("DELETE "+key+"?overwrite=true", "204 ")
	retrier.expect("PATCH "+key+`?create=true {"n":1}`, "204 ", header, id)
	u.expect("GET "+key, "404 ")
}

func (u documentUser) checkPatchRefusals() {
	const key = "/kv/BUCKET/refused"
	for _, stored := range [][]string{{"milk"}, {`[1]`}, {`{"a":1,"a":2}`}, {`{}`, "Content-Encoding", "br"}} {
		u.expect("PUT "+key+"?overwrite=true "+stored[0], "204 ", stored[1:]...)
		u.expect("PATCH "+key+`?create=true {"a":1}`, errorReply(409, "wrong_kind"))
		u.expect("GET "+key, "200 "+stored[0], "Accept-Encoding", "identity")
	}
	u.expect("PUT "+key+" {}", "204 ")
	u.expect("PATCH "+key+` {"a":1}`, errorReply(409, "too_many_siblings"))
	u.expect(`POST /counter/BUCKET/number {"add":1}`, "200 ")
	u.expect(`PATCH /kv/BUCKET/number {"a":1}`, "is a counter")

	half := strings.Repeat("x", u.node.cfg.MaxValue/2)
	u.expect("PUT "+key+`?overwrite=true {"a":"`+half+`"}`, "204 ")
	u.expect("PATCH "+key+` {"b":"`+half+`"}`, errorReply(413, "too_large"))
	for _, bad := range [][]string{
		{" "},
		{` "{}"`},
		{` [{"op":"remove","path":"/a"}]`},
		{"?ttl=1h {}"},
		{"?overwrite=true {}"},
		{"?sloppy=true {}"},
		{" {}", "X-Starling-Meta-A", "b"},
		{" {}", "Content-Encoding", "gzip"},
		{" {}", "Content-Type", "application/json-patch+json"},
	} {
		u.expect("PATCH "+key+bad[0], errorReply(400, "bad_request"), bad[1:]...)
	}
}

// checkPatchKeepsExpiry compares the expiries of a value and of its key's set before and after a patch.
func (u documentUser) checkPatchKeepsExpiry(forever string) {
	const addItem, expire, persist = `POST /set/BUCKET/KEY {"add":["a"]}`, `POST /expire/BUCKET/KEY {"ttl":"9h"}`,
		`POST /expire/BUCKET/KEY {"ttl":"never"}`
	put := func(query string) string { return "PUT /kv/BUCKET/KEY?overwrite=true" + query + " {}" }
	for i, steps := range [][]string{
		{put("")},
		{put(forever)},
		{put("&ttl=5h")},
		{put(""), expire},
		{put("&ttl=5h"), persist},
		{put("&ttl=5h"), addItem},
		{addItem, put(""), expire},
		{addItem, expire, put("&ttl=5h")},
		{addItem, put("&ttl=5h"), persist},
		{addItem, persist, put("&ttl=5h")},
	} {
		key := fmt.Sprint("expiring", i)
		for _, line := range steps {
			if res := u.expect(strings.ReplaceAll(line, "KEY", key), ""); res.status/100 != 2 {
				u.t.Fatalf("%s: %s", line, res.body)
			}
		}
		describe := func() string {
			value := u.expect("GET /kv/BUCKET/"+key, "200 ").header.Get("X-Starling-Expires")
			var whole struct {
				Expires string `json:"expires"`
			}
			_ = json.Unmarshal([]byte(u.expect("GET /expire/BUCKET/"+key, "200 ").body), &whole)
			return fmt.Sprintf("value %q, key %q", value, whole.Expires)
		}
		before := describe()
		u.expect("PATCH /kv/BUCKET/"+key+` {"a":1}`, `200 {"a":1}`)
		if after := describe(); after != before {
			u.t.Errorf("%s: after %q, a patch changes the expiry from %s to %s", u.bucket, steps, before, after)
		}
	}
}

func (u documentUser) checkPatchesInBatches() {
	const post, create = `POST /batch {"atomic":true,"requests":[`, `{"patch":"BUCKET/{b}1","value":"{\"a\":1}","create":true}`
	u.expect(post+create+`,{"patch":"BUCKET/{b}2","value":"{}"}]}`, `"requests":[1]`)
	u.expect("GET /kv/BUCKET/%7Bb%7D1", "404 ")
	u.expect(post+create+`,{"put":"BUCKET/{b}2","value":"{\"b\":1}","if_none_match":"*"}]}`, `200 {"answers":[{"status":204},{"status":204}]}`)
	u.expect(post+`{"patch":"BUCKET/{b}2","value":"{\"c\":1}"},{"delete":"BUCKET/{b}1","overwrite":true}]}`, "200 ")
	u.expect("GET /kv/BUCKET/%7Bb%7D2", `200 {"b":1,"c":1}`)
	for _, bad := range []string{
		`{"patch":"BUCKET/{b}2"}`, `{"patch":"BUCKET/{b}2","value":"{}","ttl":"1h"}`, `{"put":"BUCKET/{b}2","value":"","create":true}`,
	} {
		u.expect(post+bad+"]}", "400 ")
	}
	u.expect(`POST /batch {"requests":[`+create+`]}`, `{"status":400`)
}

func TestConcurrentPatchesAllSucceed(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	for _, name := range []string{"plain", "app~tag"} {
		newDocumentUser(t, nodes[0], name, `{"home": true}`).expect("PUT /kv/BUCKET/%7Ba%7Dann {}", "204 ")
		var callers sync.WaitGroup
		want := map[string]int{}
		for caller := range 32 {
			u := documentUser{t, nodes[caller%len(nodes)], name}
			for i := range 5 {
				want[fmt.Sprint(caller, "-", i)] = i
			}
			callers.Go(func() {
				for i := range 5 {
					field := fmt.Sprintf(`"%d-%d":%[2]d`, caller, i)
					u.expect("PATCH /kv/BUCKET/%7Ba%7Dann?timeout=60s {"+field+"}", field, "X-Starling-Attempt", "1",
						"X-Starling-Write-Id", newWriteIDHeader()["X-Starling-Write-Id"])
				}
			})
		}
		callers.Wait()
		var got map[string]int
		body := documentUser{t, nodes[1], name}.expect("GET /kv/BUCKET/%7Ba%7Dann", "200 ").body
		if err := json.Unmarshal([]byte(body), &got); err != nil || !maps.Equal(got, want) {
			t.Errorf("%s: the document has %d of %d fields (%v)", name, len(got), len(want), err)
		}
	}
}

func TestPatchObeysLimits(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 1)
	full := newDocumentUser(t, nodes[0], "full", `{"home": true, "quota": "15kB", "max_value": 20000}`)
	large := strings.Repeat("x", 16_000)
	full.expect(`PATCH /kv/BUCKET/a?create=true {"a":"`+large[:5000]+`"}`, "200 ")
	full.expect(`PATCH /kv/BUCKET/a {"b":"`+large+`"}`, errorReply(413, "too_large"))
	full.expect(`PATCH /kv/BUCKET/a {"a":"`+large+`"}`, "200 ")
	awaitQuota(t, nodes, "full", true)
	full.expect(`PATCH /kv/BUCKET/b?create=true {}`, errorReply(http.StatusInsufficientStorage, "over_quota"))

	backend := newBackend(t, nodes[0], access.Grant{Role: access.Admin})
	backend.expect(200, "PUT", "/buckets/b", `{"home": true}`)
	u := backend.deriveLimited(`"max_value": 13`)
	u.expect(403, "PATCH", "/kv/b/other?create=true", `{}`)
	u.expect(200, "PATCH", "/kv/b/a/k?create=true", `{"a":1}`)
	u.expect(200, "PATCH", "/kv/b/a/k", `{"b":1}`)
	u.expect(413, "PATCH", "/kv/b/a/k", `{"c":1}`)
	u.expect(413, "POST", "/batch", `{"atomic":true,"requests":[{"patch":"b/a/k","value":"{\"c\":1}"}]}`)
}
