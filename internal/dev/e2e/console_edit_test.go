//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"
)

// TestConsoleEditing merges, edits and deletes keys. Its steps share one node and one browser, which are slow to start.
func TestConsoleEditing(t *testing.T) {
	t.Parallel()
	skipWithoutBrowser(t)
	c := startDevCluster(t, 1)
	p := openConsole(t, c.consoleURL())
	checkJSONMerge(c, p)
	checkValueEditing(c, p)
	checkItemEditing(c, p)
	checkStaleWrites(c, p)
	checkStaleItems(c, p)
}

func (c *devCluster) post(path, body string) {
	c.t.Helper()
	mustSend(c.t, http.MethodPost, c.plan.Node(1).Listen, path, body, http.StatusOK)
}

// expectBody checks that the response to a GET contains want.
func (c *devCluster) expectBody(path, want string) {
	c.t.Helper()
	if got := mustSend(c.t, http.MethodGet, c.plan.Node(1).Listen, path, "", http.StatusOK); !strings.Contains(got, want) {
		c.t.Errorf("GET %s: %q, want %q", path, got, want)
	}
}

// replaceText replaces a part of an input's text, once the input has that part.
func (p *console) replaceText(selector, from, to string) {
	p.t.Helper()
	p.await(selector+" holds "+from, time.Minute, fmt.Sprintf(`((e) => e?.value.includes(%[2]q) &&
		(e.value = e.value.replace(%[2]q, %[3]q), e.dispatchEvent(new Event("input", { bubbles: true }))))(document.querySelector(%[1]q))`,
		selector, from, to))
}

// pressToClose presses a button, and waits until its form or dialog has closed.
func (p *console) pressToClose(selector string) {
	p.t.Helper()
	p.press(selector + ":enabled")
	p.await(selector+" is gone", time.Minute, fmt.Sprintf("!document.querySelector(%q)", selector))
}

func checkJSONMerge(c *devCluster, p *console) {
	const milk = `{"id":9007199254740993,"items":["eggs","milk"],"ship_to":"12 Harbor Road"}`
	const tea = `{"ship_to": "12 Station Road", "items": ["eggs", "tea"], "id": 9007199254740993}`
	for _, value := range []string{milk, tea} {
		c.post("/v1/batch", fmt.Sprintf(`{"requests":[{"put":"carts/ann","value":%q,"content_type":"application/json"}]}`, value))
	}
	p.run(`location.hash = "#/data/carts"`)
	p.press(`#keys a[href="#/siblings/carts/ann"]`)
	p.awaitMarks("tea,milk,Station,Harbor")
	p.screenshot("merge")
	p.replaceText("textarea", "{", "{{")
	p.press("[data-op=store]:enabled")
	p.awaitText(".editor .notice", "not valid JSON")
	p.replaceText("textarea", "{{", "{")
	p.press("[data-op=store]:enabled")
	p.awaitText("dialog[open]", "which you have not changed")
	p.press("dialog .danger")
	p.awaitText("#toast", "has one value")
	if got := c.get(1, "carts/ann"); got != milk && got != tea {
		c.t.Errorf("accepting the proposed merge stored %q", got)
	}
}

func checkValueEditing(c *devCluster, p *console) {
	const key = "notes/a%20%2B%FF"
	c.put(1, key, `{"id":9007199254740993,"n":1.50,"text":"old"}`)
	mustSend(c.t, http.MethodPut, c.plan.Node(1).Admin, "/v1/buckets/notes", `{"ttl": "1h"}`, http.StatusOK)
	p.run(`location.hash = "#/key/` + key + `"`)
	p.press("[data-op=edit]:enabled")
	p.replaceText("textarea", `"text": "old"`, `"text": "my, text"`)
	p.pressToClose("[data-op=store]")
	c.expectBody("/v1/kv/"+key, `{"id":9007199254740993,"n":1.50,"text":"my, text"}`)
	c.expectBody("/v1/expire/"+key, "null") // the bucket's default TTL must not apply

	p.press("[data-op=edit]:enabled")
	p.replaceText("textarea", "my, text", "mine")
	c.put(1, key+"?overwrite=true&ttl=72h", "theirs")
	p.press("[data-op=store]:enabled")
	p.awaitText(".editor .notice", "the key has changed")
	c.expectBody("/v1/kv/"+key, "theirs")
	p.pressToClose("[data-op=store]")
	p.awaitText("#contents", "mine")
	p.awaitText("#contents", "expires in 3 d")

	p.press("[data-op=ttl]:enabled")
	p.replaceText("dialog[open] input", "", "120h")
	p.pressToClose("dialog[open] .main")
	p.awaitText("#contents", "expires in 5 d")
}

func checkItemEditing(c *devCluster, p *console) {
	c.put(1, "users/7", "a value")
	c.post("/v1/hash/users/7", `{"set":{"base64:/w==":"Ann\n"}}`)
	c.post("/v1/set/users/7", `{"add":["admin"]}`)
	c.post("/v1/zset/users/7", `{"set":{"chess":5}}`)
	p.run(`location.hash = "#/key/users/7"`)
	for _, edit := range [][3]string{
		{"[data-kind=Hash] [data-op=edit-item]", "Ann", "Zoë"},
		{`[data-kind="Sorted set"] [data-op=edit-item]`, "5", "12.5"},
		{"[data-kind=Set] [data-op=add-item]", "", "guest"},
	} {
		p.press(edit[0])
		p.replaceText("dialog[open] input:not([readonly])", edit[1], edit[2])
		p.pressToClose("dialog[open] .main")
	}
	p.awaitText("[data-kind=Set]", "guest")
	p.press("[data-kind=Set] [data-op=remove-item]")
	p.pressToClose("dialog[open] .danger")
	p.awaitText("[data-kind=Set]", "1 member")
	c.expectBody("/v1/set/users/7", `["guest"]`)
	c.expectBody("/v1/hash/users/7", `{"base64:/w==":"Zoë\n"}`)
	c.expectBody("/v1/zset/users/7", `[{"item":"chess","score":12.5}]`)

	p.press("[data-op=delete-key]")
	p.pressToClose("dialog[open] .danger")
	p.awaitText("#keys", "This bucket has no keys.")
}

// checkStaleWrites changes keys behind the page's back, before the user confirms an action.
func checkStaleWrites(c *devCluster, p *console) {
	n1 := c.plan.Node(1).Listen
	openConflict := func(key string) {
		c.put(1, key, "milk")
		c.put(1, key, "eggs")
		p.open("#/siblings/" + key)
		p.awaitText("#conflict", key)
	}
	openConflict("stale/kept")
	p.press("th:last-child [data-op=keep]")
	p.press("dialog[open] .danger")
	p.awaitText("#toast", "stale/kept has one value")
	c.expectBody("/v1/kv/stale/kept", "milk")

	openConflict("stale/deleted")
	p.press("[data-op=keep]")
	mustSend(c.t, http.MethodDelete, n1, "/v1/kv/stale/deleted?overwrite=true", "", http.StatusNoContent)
	p.press("dialog[open] .danger")
	p.awaitText("#conflict .notice", "has been deleted")
	mustSend(c.t, http.MethodGet, n1, "/v1/kv/stale/deleted", "", http.StatusNotFound)

	const key = "stale/resolved"
	openConflict(key)
	p.replaceText("textarea", "eggs", "my merge")
	c.put(1, key+"?overwrite=true", "their merge")
	p.press("[data-op=store]:enabled")
	p.press("dialog[open] .danger")
	p.awaitText("#conflict .values", "their merge")
	p.screenshot("conflict-changed")
	c.expectBody("/v1/kv/"+key, "their merge")
	p.press("[data-op=store]:enabled")
	p.press("dialog[open] .danger")
	p.awaitText("#toast", key+" has one value")
	c.expectBody("/v1/kv/"+key, "my merge")

	p.open("#/key/" + key)
	p.press("[data-op=trace-write]:enabled")
	p.replaceText("#trace textarea", "my merge", "traced")
	c.put(1, key+"?overwrite=true", "theirs")
	p.press("#trace [data-op=store]:enabled")
	p.awaitText("#trace .editor .notice", "the key has changed")
	c.expectBody("/v1/kv/"+key, "theirs")
	p.pressToClose("#trace [data-op=store]")
	c.expectBody("/v1/kv/"+key, "traced")
	p.awaitText("#contents", "traced")

	p.press("[data-op=ttl]:enabled")
	p.replaceText("dialog[open] input", "", "soon")
	p.press("dialog[open] .main:enabled")
	p.awaitText("dialog[open] .hint", "Enter a duration")
	p.replaceText("dialog[open] input", "soon", "1s")
	c.put(1, key+"?overwrite=true", "lasting")
	p.press("dialog[open] .main:enabled")
	p.awaitText("dialog[open] .hint", "the key has changed")
	p.press("dialog[open] [type=button]")

	p.press("[data-op=delete-key]:enabled")
	c.put(1, key+"?overwrite=true", "precious")
	p.press("dialog[open] .danger")
	p.awaitText("dialog[open]", "has changed")
	p.run(`history.back()`)
	p.await("Back closes the dialog", time.Minute, `!document.querySelector("dialog[open]")`)
	c.expectBody("/v1/kv/"+key, "precious")
}

func checkStaleItems(c *devCluster, p *console) {
	c.post("/v1/hash/stale/hash", `{"set":{"name":"Ann","city":"Oslo"}}`)
	p.open("#/key/stale/hash")
	p.press("[data-op=edit-item]")
	c.post("/v1/hash/stale/hash", `{"remove":["city"]}`)
	p.press("dialog[open] .main:enabled")
	p.awaitText("dialog[open] .hint", "has been removed")
	p.press("dialog[open] [type=button]")
	p.awaitText(".items tbody th", "name")
	p.press("[data-op=remove-item]")
	c.post("/v1/hash/stale/hash", `{"set":{"name":"Bob"}}`)
	p.press("dialog[open] .danger")
	p.awaitText("dialog[open]", "name holds “Bob”")
	c.expectBody("/v1/hash/stale/hash", `{"name":"Bob"}`)
}
