package node

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
)

// TestQuarantineIsListed: what a disk that was set back held can be seen, page by
// page and value by value, and is counted.
func TestQuarantineIsListed(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	large := strings.Repeat("x", 2*kv.InlineLimit)
	for i := range 3 {
		target := fmt.Sprintf("%s/kv/b/k%d?n=1", n.ClientURL(), i)
		if res := request(t, http.MethodPut, target, nil, strings.NewReader(large)); res.status != http.StatusNoContent {
			t.Fatalf("%d %s", res.status, res.body)
		}
	}
	if moved, err := n.Quarantine().PutAway(t.Context()); err != nil || moved != 3 {
		t.Fatalf("%d put away, %v", moved, err)
	}
	scrape(t, n, "starling_quarantine_records 3\n")

	type record struct {
		Key       string `json:"key"`
		Why       string `json:"why"`
		Since     string `json:"since"`
		Partition uint16 `json:"partition"`
	}
	var page struct {
		Total   int      `json:"total"`
		Records []record `json:"records"`
		Next    string   `json:"next"`
	}
	found := make(map[string]record)
	for next, pages := "?limit=2", 0; next != ""; pages++ {
		page.Next, page.Records = "", nil
		res := request(t, http.MethodGet, n.AdminURL()+"/quarantine"+next, nil, nil)
		if err := json.Unmarshal([]byte(res.body), &page); err != nil || page.Total != 3 || pages > 1 {
			t.Fatalf("page %d: %v, %d %s", pages, err, res.status, res.body)
		}
		for _, r := range page.Records {
			found[r.Key] = r
		}
		if next = ""; page.Next != "" {
			next = "?limit=2&after=" + url.QueryEscape(page.Next)
		}
	}
	if len(found) != 3 || found["k1"].Why != "waits" || found["k1"].Since == "" {
		t.Fatalf("%+v", found)
	}

	p := found["k1"].Partition
	if err := n.Replica().Recover(t.Context(), p, n.Replica().Number(p)+1); err != nil {
		t.Fatal(err)
	}
	res := request(t, http.MethodGet, n.AdminURL()+"/quarantine", nil, nil)
	if !strings.Contains(res.body, "maybe_deleted") {
		t.Errorf("after a round of reaping: %s", res.body)
	}
	res = request(t, http.MethodGet, n.AdminURL()+"/replica/b/k1?values=true", nil, nil)
	if !strings.Contains(res.body, `"record":null`) || !strings.Contains(res.body, `"quarantine":{`) || len(res.body) < len(large) {
		t.Errorf("/replica shows %.500s", res.body)
	}
}

// TestItemsComeOutOfQuarantine: what a disk that was set back held of collections can be
// restored and discarded item by item, and replaces nothing.
func TestItemsComeOutOfQuarantine(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	ask := func(method, url, body string) string {
		t.Helper()
		res := request(t, method, url, nil, strings.NewReader(body))
		if res.status >= http.StatusBadRequest {
			t.Fatalf("%s %s: %d %s", method, url, res.status, res.body)
		}
		return strings.TrimSpace(res.body)
	}
	post := func(target, body string) { t.Helper(); ask(http.MethodPost, n.ClientURL()+target+"?n=1", body) }
	get := func(target string) string { t.Helper(); return ask(http.MethodGet, n.ClientURL()+target+"?n=1", "") }
	post("/set/cart/ann", `{"add": ["milk", "a/b c&d", {"base64": "/w=="}]}`)
	post("/hash/cart/ann", `{"set": {"name": "Ann", "city": "Rome"}, "add": {"logins": 3}}`)
	post("/set/cart/bob", `{"add": ["tea"]}`)
	post("/expire/cart/bob", `{"ttl": "1h"}`)
	ends := get("/expire/cart/bob")
	post("/zset/game/top", `{"set": {"cid": 3}, "add": {"bob": 1.5}}`)
	post("/counter/site/visits", `{"add": 5}`)
	if _, err := n.Quarantine().PutAway(t.Context()); err != nil {
		t.Fatal(err)
	}
	post("/hash/cart/ann", `{"set": {"city": "Oslo"}}`)

	type record struct {
		Bucket   string `json:"bucket"`
		Key      string `json:"key"`
		ItemKind string `json:"item_kind"`
		Item     string `json:"item"`
		Hash     string `json:"hash"`
	}
	listed := func() (all []record) {
		t.Helper()
		for after := ""; ; {
			var page struct {
				Records []record `json:"records"`
				Next    string   `json:"next"`
			}
			body := ask(http.MethodGet, n.AdminURL()+"/quarantine?limit=1"+after, "")
			if err := json.Unmarshal([]byte(body), &page); err != nil {
				t.Fatal(err)
			}
			all = append(all, page.Records...)
			if after = "&after=" + url.QueryEscape(page.Next); page.Next == "" {
				return all
			}
		}
	}
	decide := func(what string, records []record) {
		t.Helper()
		for _, r := range records {
			target := fmt.Sprintf("%s/quarantine/%s/%s/%s?hash=%s", n.AdminURL(), what, r.Bucket, r.Key, r.Hash)
			if r.ItemKind != "" {
				target += "&item_kind=" + r.ItemKind + "&item=" + r.Item
			}
			ask(http.MethodPost, target, "")
		}
	}
	all := listed()
	decide("restore", all)
	left := listed()
	if len(all) != 11 || len(left) != 2 || left[0].Item+left[1].Item != "city" || left[0].Key == left[1].Key {
		t.Errorf("of %d records are left: %+v; want an end and a field that was set since", len(all), left)
	}
	decide("discard", left)
	if left = listed(); len(left) > 0 {
		t.Errorf("not discarded: %+v", left)
	}
	for target, want := range map[string]string{
		"/set/cart/ann":        `{"items":["a/b c&d","milk",{"base64":"/w=="}]}`,
		"/hash/cart/ann":       `{"items":{"city":"Oslo","logins":"3","name":"Ann"}}`,
		"/set/cart/bob":        `{"items":["tea"]}`,
		"/expire/cart/bob":     ends,
		"/zset/game/top":       `{"items":[{"item":"bob","score":1.5},{"item":"cid","score":3}]}`,
		"/counter/site/visits": `{"value":5}`,
	} {
		if got := get(target); got != want {
			t.Errorf("%s: %s, want %s", target, got, want)
		}
	}
}
