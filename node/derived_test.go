package node

import (
	"encoding/json"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/secret"
)

// endUser sends requests with one token, to one version of the API.
type endUser struct {
	t                  *testing.T
	url, token, bucket string
}

// expect sends a request in which BUCKET stands for the user's bucket, checks the status, and returns the body.
func (u endUser) expect(status int, method, target, body string) string {
	u.t.Helper()
	target, body = u.url+strings.ReplaceAll(target, "BUCKET", u.bucket), strings.ReplaceAll(body, "BUCKET", u.bucket)
	got := doRequest(u.t, method, target, map[string]string{"Authorization": "Bearer " + u.token}, strings.NewReader(body))
	if got.status != status || (access.IsDerived([]byte(u.token)) && strings.Contains(got.body, foreignValue)) {
		u.t.Errorf("%s %s %s: got %d %s, want %d", method, target, body, got.status, got.body, status)
	}
	return got.body
}

// deriveUser returns a user who may write a prefix, with a token that is derived from u's.
func (u endUser) deriveUser(at *Node, prefix string) endUser {
	u.t.Helper()
	issuer := u
	issuer.url = at.ClientURL()
	body := issuer.expect(200, "POST", "/v1/tokens/derive", fmt.Sprintf(`{"role": "write", "bucket": "BUCKET", "prefix": %q}`, prefix))
	var derived struct {
		Token string `json:"token"`
	}
	if err := json.Unmarshal([]byte(body), &derived); err != nil {
		u.t.Fatal(err)
	}
	u.token = derived.Token
	return u
}

const foreignValue = "confidential"

// These names are encoded as in a path. Ann's prefix is "ann/". In a bucket with key groups, her keys share a group with some
// foreign keys, and one of those is the group's log record.
var (
	ownKeys     = []string{"ann/../%7Bbob%7D", "%61nn%2F%7Bbob%7D"}
	foreignKeys = []string{"ann", "ann.", "ann0", "anna/%7Bbob%7D", "Ann/1", "ann%252F1", "/ann/1", "bob", "%7Bbob%7D", "bob/../ann/1"}
)

// One user's token cannot read, change, list or watch the keys of another. One node derives it, and another checks it.
func TestDerivedTokensIsolateUsers(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 2)
	text, parent, _, err := nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: access.Write, Buckets: []string{"notes"}})
	if err != nil {
		t.Fatal(err)
	}
	admin := endUser{t: t, url: nodes[1].ClientURL() + "/v1", token: secret.AdminToken(nodes[0].currentSecrets()[0])}
	admin.expect(200, "PUT", "/access", `{"closed": true}`)
	var ann endUser
	for _, bucket := range []string{"notes", "notes~one", "notes~tag", "notes~slot"} {
		backend := endUser{t, admin.url, text, bucket}
		admin.expect(200, "PUT", "/buckets/"+bucket, fmt.Sprintf(`{"policy": "lww", "home": %t}`, bucket != "notes"))
		for _, key := range foreignKeys {
			backend.expect(204, "PUT", "/kv/BUCKET/"+key, foreignValue)
		}
		ann = backend.deriveUser(nodes[0], "ann/")
		ann.checkKeys()
		ann.checkBatches()
		ann.checkListings()
		ann.checkWatches(backend)
		if got := ann.expect(200, "DELETE", "/kv/BUCKET?prefix=ann/&after=A", ""); strings.Contains(got, "next") {
			t.Errorf("a delete by prefix: %s", got)
		}
		if left := ann.fetchPage("/kv/BUCKET?prefix=ann/"); len(left.Keys) > 0 {
			t.Errorf("a delete by prefix has left %q", left.Keys)
		}
		backend.deriveUser(nodes[0], "ann").expect(403, "DELETE", "/kv/BUCKET?prefix=ann", "") // that token covers one key
		if all := backend.expect(200, "GET", "/kv/BUCKET?include=values", ""); strings.Count(all, foreignValue) != len(foreignKeys) {
			t.Errorf("foreign keys have changed: %s", all)
		}
		backend.deriveUser(nodes[0], "a+b/").checkPlusSigns()
	}
	if reply := runRedis(t, nodes[1], "AUTH %s", ann.token); !strings.HasPrefix(reply, "-WRONGPASS") {
		t.Errorf("the Redis port replied %s", reply)
	}
	admin.expect(200, "DELETE", "/tokens/"+parent.Name, "")
	ann.expect(401, "GET", "/kv/BUCKET/"+ownKeys[0], "")
}

func (u endUser) checkKeys() {
	for _, key := range ownKeys {
		u.expect(204, "PUT", "/kv/BUCKET/"+key, "mine")
		u.expect(200, "GET", "/kv/BUCKET/"+key, "")
	}
	targets := []string{"BUCKET/ann/1?n=1", "BUCKET/ann/1?r=1&%6e=1", "notes2/ann/1", "BUCKET%2Fann%2F1"}
	if u.bucket != "notes~tag" { // the parent covers all variants of the name
		targets = append(targets, "notes~tag/ann/1")
	}
	for _, key := range foreignKeys {
		targets = append(targets, "BUCKET/"+key)
	}
	for _, target := range append(targets, "BUCKET/bob?prefix=ann/") {
		for _, method := range []string{"GET", "HEAD", "PUT", "DELETE"} {
			u.expect(403, method, "/kv/"+target, "")
		}
	}
}

func (u endUser) checkBatches() {
	for _, form := range []string{
		`{"get": "BUCKET/%s"}`, `{"check": "BUCKET/%s", "if_match": "*"}`, `{"delete": "BUCKET/%s"}`, `{"put": "BUCKET/%s", "value": "mine"}`,
	} {
		own := fmt.Sprintf(form, ownKeys[0])
		requests := append(make([]string, 0, 1+len(foreignKeys)), own)
		for _, key := range foreignKeys {
			requests = append(requests, fmt.Sprintf(form, key))
			u.expect(403, "POST", "/batch", `{"atomic": true, "requests": [`+own+","+fmt.Sprintf(form, key)+`]}`)
		}
		if u.bucket != "notes" {
			u.expect(200, "POST", "/batch", `{"atomic": true, "requests": [`+own+`]}`)
		}
		u.expect(403, "POST", "/batch?n=1", `{"requests": [`+own+`]}`)
		got := u.expect(200, "POST", "/batch", `{"requests": [`+strings.Join(requests, ",")+`]}`)
		if strings.Count(got, `"status":403`) != len(foreignKeys) {
			u.t.Errorf("%s: %s", form, got)
		}
	}
}

type keyPage struct {
	Keys   []string `json:"keys"`
	Events []struct {
		Key string `json:"key"`
	} `json:"events"`
	Next   string `json:"next"`
	Cursor string `json:"cursor"`
}

func (u endUser) fetchPage(target string) (page keyPage) {
	u.t.Helper()
	if err := json.Unmarshal([]byte(u.expect(200, "GET", target, "")), &page); err != nil {
		u.t.Fatal(err)
	}
	for _, e := range page.Events {
		page.Keys = append(page.Keys, e.Key)
	}
	return page
}

func isForeign(name string) bool { return name != "" && !strings.HasPrefix(name, "ann/") }

// checkPrefixes checks that a route refuses every prefix that covers foreign keys.
func (u endUser) checkPrefixes(method, target string) {
	for _, query := range []string{
		"", "&prefix=", "&prefix=ann", "&prefix=anna/", "&prefix=ann%252F", "&prefix=bob&prefix=ann/", "&%70refix=&prefix=ann/",
		"&start=ann/&end=ann0", "&prefix=ann/&n=1",
	} {
		u.expect(403, method, target+query, "")
	}
	u.expect(400, method, target+"&prefix=ann/&prefix=bob", "")
}

func (u endUser) checkListings() {
	u.checkPrefixes("GET", "/kv/BUCKET?limit=5")
	u.checkPrefixes("DELETE", "/kv/BUCKET?limit=5")
	for _, options := range []string{"", "&order=desc", "&include=values", "&include=metadata&order=desc&limit=1", "&siblings=true"} {
		for _, bounds := range []string{"", "&after=A", "&after=ann0", "&after=~", "&start=A&end=~", "&start=ann0", "&end=ann/"} {
			page := u.fetchPage("/kv/BUCKET?prefix=%61nn%2f" + options + bounds)
			if slices.ContainsFunc(page.Keys, isForeign) || isForeign(page.Next) || (options+bounds == "" && len(page.Keys) != len(ownKeys)) {
				u.t.Errorf("listing %s%s%s: %+v", u.bucket, options, bounds, page)
			}
		}
	}
}

func (u endUser) checkWatches(backend endUser) {
	const poll = "/watch/BUCKET?wait=1m&synced=true"
	u.checkPrefixes("GET", poll)
	first := u.fetchPage(poll + "&prefix=ann/")
	backend.expect(204, "PUT", "/kv/BUCKET/ann0", foreignValue)
	resumed := u.fetchPage(poll + "&prefix=ann/&since=" + url.QueryEscape(first.Cursor))
	if keys := slices.Concat(first.Keys, resumed.Keys); slices.ContainsFunc(keys, isForeign) || !slices.Contains(keys, "ann/{bob}") {
		u.t.Errorf("watching %s: %q", u.bucket, keys)
	}
	wider := "&since=" + url.QueryEscape(backend.fetchPage(poll).Cursor) // a cursor grants nothing
	u.expect(403, "GET", poll+wider, "")
	u.expect(400, "GET", poll+"&prefix=ann/"+wider, "")
	u.expect(400, "GET", "/watch/BUCKET/ann/?wait=1m", "")
}

// checkPlusSigns needs the prefix "a+b/". The access check must decode a query in the same way as the handler.
func (u endUser) checkPlusSigns() {
	for _, target := range []string{"/kv/BUCKET?", "/watch/BUCKET?wait=1ms&"} {
		u.expect(403, "GET", target+"prefix=a+b/", "")
		u.expect(200, "GET", target+"prefix=a%2Bb/", "")
	}
}
