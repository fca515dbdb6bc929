package api

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestRepairState(t *testing.T) {
	n := startServer(t, new(fakeKV))
	a := n.adminGet("/repairs")
	if a.status != 200 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	checkGolden(t, "repairs.json", indentJSON(t, a.body))
	if a := do(t, n.data, "GET", "/repairs", ""); a.status != 404 {
		t.Errorf("the data port serves /repairs: %d %s", a.status, a.body)
	}
}

func TestStartRepair(t *testing.T) {
	fake := new(fakeRepairs)
	n := startServer(t, new(fakeKV), func(o *Options) { o.Repairs = fake })
	for target, want := range map[string]string{
		"/repair?partition=x":  "a partition number",
		"/repair?partition=-1": "a partition number",
		"/repair?bucket=a/b":   "letters, digits",
		"/repair?what=all":     "unknown parameter",
	} {
		if a := do(t, n.admin, "POST", target, ""); a.status != 400 || !strings.Contains(a.body, want) {
			t.Errorf("%s: %d %s, want %q", target, a.status, a.body, want)
		}
	}
	if a := do(t, n.admin, "POST", "/repair?bucket=carts&partition=7&node=n2", ""); a.status != 202 {
		t.Errorf("%d %s", a.status, a.body)
	}
	if a := do(t, n.admin, "POST", "/repair", ""); a.status != 202 {
		t.Errorf("%d %s", a.status, a.body)
	}
	if len(fake.scopes) != 2 || fake.scopes[0].Bucket != "carts" || *fake.scopes[0].Partition != 7 || fake.scopes[0].Node != "n2" ||
		fake.scopes[1] != (admin.RepairScope{}) {
		t.Errorf("got %+v", fake.scopes)
	}
	fake.err = &kv.Error{Code: kv.CodeOverloaded, Message: "a repair is under way"}
	if a := do(t, n.admin, "POST", "/repair", ""); a.status != 503 || !strings.Contains(a.body, "under way") {
		t.Errorf("%d %s", a.status, a.body)
	}
}

func (*fakeRepairs) RecentRepairs() (repairs, idle []repairlog.Entry) {
	return []repairlog.Entry{{At: epoch, Kind: repairlog.Hints, Node: "n1", Peer: "n3", Sent: 5}}, nil
}

// /repair-log merges the logs of the nodes, and hides the keys that the token may not read before it applies the limit.
func TestRepairLog(t *testing.T) {
	remote, err := json.Marshal(schema.RepairLog{Entries: []repairlog.Entry{
		{At: epoch.Add(2), Kind: repairlog.ReadRepair, Bucket: "c", Key: "private"},
		{At: epoch.Add(1), Kind: repairlog.ReadRepair, Bucket: "b", Key: "public"},
	}})
	if err != nil {
		t.Fatal(err)
	}
	table := new(fakeAccess)
	n := startServer(t, new(fakeKV), withAccess(table), func(o *Options) {
		o.Overview = &fakeOverview{replies: map[string]admin.NodeReply{"n2": {Body: remote}, "n3": {Failure: "down"}}}
	})
	token, _, err := table.createToken(access.Grant{Role: access.Read, Buckets: []string{"b"}})
	if err != nil {
		t.Fatal(err)
	}
	table.requireTokens()
	for _, tc := range []struct{ query, want, unwanted string }{
		{"", `"idle":[],"silent":{"n3":"down"}`, "private"},
		{"?limit=1", "public", "hints"},
		{"?kind=hints", `"keys_sent":5`, "public"},
		{"?self=true", `"keys_sent":5`, "public"},
		{"?kind=all", "use one of hints, read-repair, anti-entropy", "entries"},
	} {
		a := do(t, n.admin, "GET", "/repair-log"+tc.query, "", "Authorization: Bearer "+token)
		if !strings.Contains(a.body, tc.want) || strings.Contains(a.body, tc.unwanted) {
			t.Errorf("%+v: %d %s", tc, a.status, a.body)
		}
	}
}
