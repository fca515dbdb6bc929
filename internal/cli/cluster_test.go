package cli

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

// TestClusterChanges has a closed cluster of real nodes grow, and its first node leave.
func TestClusterChanges(t *testing.T) {
	d := startDevWithRole(t, "real", "--nodes=1", "--set=access=closed")
	first := d.next()
	t.Setenv("STARLING_ENDPOINT", first.Client)
	known, err := ReadSecrets(filepath.Join(filepath.Dir(filepath.Dir(first.Log)), "secret"), "")
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("STARLING_TOKEN", known.Admins().Token())
	expect := func(code int, want, args string) {
		t.Helper()
		if r := starling(t, "", strings.Fields(args)...); r.code != code || !strings.Contains(r.out+r.err, want) {
			t.Fatalf("starling %s: %+v, want exit %d and %q", args, r, code, want)
		}
	}
	expect(0, "", "put carts/ann milk")
	expect(ExitUsage, "there is no node n2", "cluster join n2 --yes")
	expect(ExitUsage, "add --yes", "cluster leave n1")
	expect(ExitFailure, "no node would be left", "cluster leave n1 --yes")
	expect(ExitFailure, "starling cluster leave n1 --wait", "cluster --only=n2,n3")
	expect(0, "layout 1 in force", "cluster --only=n1,n2")
	expect(ExitFailure, "no change is under way", "cluster cancel --yes")

	added := d.begin("add")
	second := d.next()
	if r := <-added; r.code != 0 || r.out != "n2 is a member\n" {
		t.Fatalf("add: %+v", r)
	}
	expect(0, "layout 3: n2 gets weight 2", "cluster set n2 --weight=2 --dry-run")
	expect(0, "the change is complete", "cluster set n2 --zone=z1 --yes --wait")
	removed := d.begin("remove", "n1")
	if e := d.next(); e.Name != "n1" || !e.Asked {
		t.Errorf("%+v", e)
	}
	if r := <-removed; r.code != 0 || r.out != "n1 is removed\n" {
		t.Fatalf("remove: %+v", r)
	}

	t.Setenv("STARLING_ENDPOINT", second.Client)
	expect(0, "milk", "get carts/ann")
	var s ClusterSummary
	r := starling(t, "", "cluster", "-o", "json")
	if err := json.Unmarshal([]byte(r.out), &s); err != nil || s.Layout != 4 || len(s.Members) != 1 || s.Members[0].Zone != "z1" {
		t.Errorf("%v: %+v", err, r)
	}
}

// TestClusterOnly: a node that leaves is needed until the change is complete.
func TestClusterOnly(t *testing.T) {
	s := ClusterSummary{Members: []memberRow{{Node: "n1"}, {Node: "n2"}}, Others: []string{"n3", "n9"}}
	if err := s.checkOnlyNeeded([]string{"n1", "n2"}); err != nil {
		t.Errorf("others than members count: %v", err)
	}
	s.Change = &schema.Change{What: "n3 leaves", Waits: []schema.Wait{{Node: "n3"}, {Node: "n1"}}}
	if err := s.checkOnlyNeeded([]string{"n1", "n2"}); err == nil || !strings.Contains(err.Error(), "(n3 leaves), for which n3 and n9 may") {
		t.Errorf("a node that leaves may be stopped: %v", err)
	}
	if err := s.checkOnlyNeeded([]string{"n1", "n2", "n3", "n9"}); err != nil {
		t.Errorf("nobody is to be stopped: %v", err)
	}
	if err := s.checkOnlyNeeded([]string{"n2"}); err == nil || !strings.Contains(err.Error(), "n1 is a member of the cluster: before you stop it") {
		t.Errorf("a member may be stopped: %v", err)
	}
}
