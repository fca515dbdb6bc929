package api

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/whatif"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// overviewWithSamples returns an overview with one sampled write for each of the buckets.
func overviewWithSamples(buckets ...string) *fakeOverview {
	o := new(fakeOverview)
	for _, name := range buckets {
		o.ledger.Add(name, epoch, (&whatif.Write{W: 1, Acks: make([]whatif.Ack, 3)}).Counts())
	}
	return o
}

func TestWhatIfAddsUpAllNodes(t *testing.T) {
	theirs, err := json.Marshal(overviewWithSamples("b", "b", "c").WhatIf(whatif.LastHour))
	if err != nil {
		t.Fatal(err)
	}
	own, table := overviewWithSamples("b"), new(fakeAccess)
	own.replies = map[string]admin.Told{
		"n2": {Answer: theirs}, "n3": {Silent: "does not answer"}, "n4": {Silent: httpd.NoRouteMessage + ": keys are under /kv/"},
		"n5": {Answer: json.RawMessage(`[]`)}, "n6": {Answer: json.RawMessage(`{"b":null}`)},
	}
	n := startServer(t, new(fakeKV), withAccess(table), func(o *Options) { o.Overview = own })
	get := func(target string, headers ...string) (got schema.WhatIf) {
		t.Helper()
		if a := do(t, n.admin, "GET", target, "", headers...); a.status != http.StatusOK || json.Unmarshal([]byte(a.body), &got) != nil {
			t.Fatalf("%s: %d %s", target, a.status, a.body)
		}
		return got
	}
	for target, want := range map[string]uint64{
		"/whatif/b": 3, "/whatif/b?period=today": 3, "/whatif/b?self=true": 1, "/whatif/c": 1, "/whatif/idle": 0, "/whatif": 4,
	} {
		if got := get(target); got.Timed != want {
			t.Errorf("%s: %+v", target, got)
		}
	}
	got := get("/whatif")
	if !slices.Contains(got.Nodes, "n2") || len(got.Silent) != 3 || !strings.Contains(got.Silent["n4"], "previous release") ||
		len(got.Busiest) != 2 || got.Busiest[0].Bucket != "b" {
		t.Errorf("%+v", got)
	}
	for target, want := range map[string]string{"/whatif/b?period=week": "use hour or today", "/whatif/": "bucket", "/whatif/b/k": "bucket"} {
		if a := do(t, n.admin, "GET", target, ""); a.status != http.StatusBadRequest || !strings.Contains(a.body, want) {
			t.Errorf("%s: %d %s", target, a.status, a.body)
		}
	}

	text, _, err := table.createToken(access.Grant{Role: access.Metrics})
	if err != nil {
		t.Fatal(err)
	}
	table.requireTokens()
	if got := get("/whatif", "Authorization: Bearer "+text); got.Timed != 4 || len(got.Busiest) > 0 {
		t.Errorf("a token that reads no bucket is shown %+v", got)
	}
}
