package api

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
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
