package node

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
)

const createUnique = `PUT /buckets/BUCKET/indexes/email {"json": "/email", "unique": true}`

var taken = errorReply(http.StatusConflict, "taken")

// createUniqueIndex repeats the request while the work goes on, and expects the given result.
func (u documentUser) createUniqueIndex(want string) {
	u.t.Helper()
	var res response
	waitFor(u.t, "the unique index is created or refused", func() bool {
		res = u.expect(createUnique, "")
		return res.status != http.StatusServiceUnavailable
	})
	if got := fmt.Sprint(res.status, " ", res.body); !strings.Contains(got, want) {
		u.t.Fatalf("%s: creating the index: got %s, want %s", u.bucket, got, want)
	}
}

func keyPath(name string) string { return "/kv/BUCKET/%7Ba%7D" + name }

func putEmail(name, email, query string) string {
	return fmt.Sprintf(`PUT %s?overwrite=true%s {"email":%q}`, keyPath(name), query, email)
}

func TestUniqueIndex(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	for name, policy := range map[string]string{"app~tag": "siblings", "app~one": "lww", "app~slot": "lww"} {
		u := newDocumentUser(t, nodes[0], name, `{"home": true, "policy": "`+policy+`"}`)
		u.checkUniqueCreation()
		u.checkUniqueWrites()
		u.checkUniqueBatches()
		u.checkUniqueRetries(nodes[1])
		u.checkUniqueRaces(nodes)
	}
	u := documentUser{t, nodes[1], "app~tag"}
	u.expect(`PUT /kv/BUCKET/%7Bother%7Dann {"email":"ann"}`, "204 ")
	u.expect(`PUT /kv/BUCKET/%7Ba%7D {"email":"ann"}`, taken) // the key whose record is also the log record
	u.expect("PUT "+keyPath("cid")+` {"email":"ann"}`, taken) // a sibling
	u.checkUniqueExpiry()
	newDocumentUser(t, nodes[0], "leaderless~tag", `{}`).createUniqueIndex("starling bucket set leaderless~tag --home")
	newDocumentUser(t, nodes[0], "ungrouped", `{"home": true}`).createUniqueIndex("has no key groups")

	stopNodes(t, nodes[2])
	u.expect(putEmail("new", "ann", ""), taken)
	u.expect(putEmail("new", "new", ""), "204 ")
	u.createUniqueIndex("200 ")
	u.expect(`PUT /buckets/BUCKET/indexes/phone {"json": "/phone", "unique": true}`, "n3 did not respond")
	u.expect("DELETE /buckets/BUCKET/indexes/email", "200 ")
	u.expect(putEmail("new", "ann", ""), "204 ")
}

func (u documentUser) checkUniqueCreation() {
	u.expect(putEmail("ann", "ann", ""), "204 ")
	u.expect(putEmail("bob", "ann", ""), "204 ")
	u.createUniqueIndex(`such as \"{a}ann\" and \"{a}bob\"`)
	u.expect("GET /buckets/BUCKET/indexes", `"indexes":[]`)
	for _, oversized := range []string{
		"[" + strings.Repeat(`"ann",`, index.MaxEntries) + `"ann"]`, `"` + strings.Repeat("x", kv.InlineLimit) + `"`,
	} {
		u.expect("PUT "+keyPath("bob")+`?overwrite=true {"email":`+oversized+"}", "204 ")
		u.createUniqueIndex(`such as \"{a}bob\": shorten`)
	}
	u.expect(putEmail("bob", "bob", ""), "204 ")
	u.expect(putEmail("expired", strings.Repeat("x", index.MaxValueBytes+1), "&ttl=1s"), "204 ")
	waitFor(u.t, "the key has expired", func() bool { return u.expect("GET "+keyPath("expired"), "").status == http.StatusNotFound })
	u.createUniqueIndex("200 ")
	u.expect("GET /buckets/BUCKET/indexes", `"ready":true`)
}

func (u documentUser) checkUniqueWrites() {
	large := `,"text":"` + strings.Repeat("x", 2*kv.InlineLimit) + `"}`
	for _, step := range [][2]string{
		{putEmail("cid", "ann", ""), taken},
		{"GET " + keyPath("cid"), "404 "},
		{"PUT " + keyPath("cid") + `?exclusive=true {"email":["cid","ann"]}`, taken},
		{"PATCH " + keyPath("bob") + ` {"email":"ann"}`, taken},
		{"PATCH " + keyPath("bob") + ` {"age":3}`, `200 {"email":"bob","age":3}`},
		{"PATCH " + keyPath("bob") + ` {"name":"cut \ud83d"}`, "200 "},
		{putEmail("cid", "bob", ""), taken},
		{putEmail("ann", "ann", ""), "204 "},
		{"PUT " + keyPath("cid") + `?overwrite=true {"email":"ann"` + large, taken},
		{"PUT " + keyPath("cid") + `?overwrite=true&ttl=1h {"email":"cid"` + large, "204 "},
		{`POST /expire/BUCKET/%7Ba%7Dcid {"ttl":"never"}`, "200 "},
		{"PATCH " + keyPath("cid") + ` {"age":4}`, "200 "},
		{putEmail("dan", "cid", ""), taken},
		{"DELETE " + keyPath("cid") + "?overwrite=true", "204 "},
		{putEmail("dan", "cid", ""), "204 "},
		{`POST /import/BUCKET {"key":"{a}eve","type":"value","values":[{"data":"{\"email\":\"ann\"}"}]}`, taken},
	} {
		u.expect(step[0], step[1])
	}
}

func (u documentUser) checkUniqueBatches() {
	send := func(want string, pairs ...string) {
		u.t.Helper()
		var requests []string
		for i := 0; i < len(pairs); i += 2 {
			requests = append(requests, fmt.Sprintf(`{"patch":"BUCKET/{a}%s","create":true,"value":"{\"email\":\"%s\"}"}`, pairs[i], pairs[i+1]))
		}
		u.expect(`POST /batch {"atomic":true,"requests":[`+strings.Join(requests, ",")+"]}", want)
	}
	send(taken, "x", "same", "y", "same")
	send(taken, "x", "free", "y", "ann")
	u.expect("GET "+keyPath("x"), "404 ")
	send("200 ", "ann", "bob", "bob", "ann")
	u.expect("GET "+keyPath("bob"), `"email":"ann"`)
}

// checkUniqueRetries shows that a refused retry keeps a delayed attempt from succeeding, and that a retry is not its own rival.
func (u documentUser) checkUniqueRetries(other *Node) {
	const header = "X-Starling-Write-Id"
	for _, write := range []string{putEmail("late", "held", ""), "PATCH " + keyPath("late") + `?create=true {"email":"held"}`} {
		id, holder := newWriteIDHeader()[header], newWriteIDHeader()[header]
		for range 2 {
			u.expect(putEmail("holder", "held", ""), "204 ", header, holder)
		}
		u.expect(write, `"final":true`, header, id, "X-Starling-Attempt", "2")
		u.expect("DELETE "+keyPath("holder")+"?overwrite=true", "204 ")
		documentUser{u.t, other, u.bucket}.expect(write, taken, header, id, "X-Starling-Attempt", "1")
	}
}

func (u documentUser) checkUniqueRaces(nodes []*Node) {
	for race := range 5 {
		var winners atomic.Int32
		var callers sync.WaitGroup
		for i := range 9 {
			name, email := fmt.Sprint("race", race, "-", i), fmt.Sprint("race", race)
			line := []string{putEmail(name, email, "&timeout=60s"), "PATCH " + keyPath(name) + `?create=true&timeout=60s {"email":"` + email + `"}`}
			callers.Go(func() {
				if res := (documentUser{u.t, nodes[i%len(nodes)], u.bucket}).expect(line[i%2], ""); res.status/100 == 2 {
					winners.Add(1)
				} else if res.status != http.StatusConflict {
					u.t.Errorf("%s: %s", u.bucket, res.body)
				}
			})
		}
		if callers.Wait(); winners.Load() != 1 {
			u.t.Errorf("%s: %d writes of one value have succeeded", u.bucket, winners.Load())
		}
	}
}

func (u documentUser) checkUniqueExpiry() {
	u.expect(putEmail("old", "expiring", "&expires="+time.Now().Add(time.Second).UTC().Format(time.RFC3339Nano)), "204 ")
	waitFor(u.t, "the value is free", func() bool { return u.expect(putEmail("heir", "expiring", ""), "").status == http.StatusNoContent })
	u.expect(`POST /expire/BUCKET/%7Ba%7Dold {"ttl":"never"}`, "404 ")
	u.expect(putEmail("old", "expiring", ""), taken)
}

func TestUniqueIndexOverRedis(t *testing.T) {
	t.Parallel()
	nodes := startSlotDatabase(t)
	documentUser{t, nodes[0], "redis-0~slot"}.createUniqueIndex("200 ")
	const ann, refused = `'{"email":"ann"}'`, "which the unique index email forbids"
	for i, step := range [][2]string{
		{"SET a " + ann, "OK"}, // the group's log record holds this value
		{"SET {a}b " + ann, refused},
		{"SET {b}b " + ann, "OK"},
		{"SET b " + ann, refused},
		{"MSET {a}c 1 {a}d " + ann, refused},
		{"EXISTS {a}c", "0"},
		{`SET {a}e '{"email":"ann"'`, "OK"},
		{"APPEND {a}e }", refused},
		{"COPY a {a}f", refused},
		{`EVAL "return redis.call('set', KEYS[1], ARGV[1])" 1 {a}f ` + ann, refused},
		{"RENAME a {a}f", "OK"},
		{"SET a " + ann, refused},
	} {
		if got := runRedis(t, nodes[i%len(nodes)], "%s", step[0]); !strings.Contains(got, step[1]) {
			t.Errorf("%s: got %s, want %s", step[0], got, step[1])
		}
	}
}
