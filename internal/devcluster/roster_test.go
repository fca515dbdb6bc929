package devcluster

import (
	"os"
	"strings"
	"testing"
)

// TestAddAndForget checks that node numbers are never reused, and that the workspace remembers which nodes
// were added and removed.
func TestAddAndForget(t *testing.T) {
	r := startTestCluster(t, 2, nil, nil)
	r.awaitReady(2)
	for _, name := range []string{"n3", "n4"} {
		added, err := r.send(OpAdd, "")
		if err != nil || len(added) != 1 || added[0].Name != name {
			t.Fatalf("added %v, %v; want %s", added, err, name)
		}
		if e := r.nextEvent(); e.Kind != EventReady || e.Name != name {
			t.Errorf("%+v", e)
		}
	}
	for _, op := range []Op{OpLeave, OpForget} {
		if _, err := r.send(op, "n4"); err != nil {
			t.Fatal(err)
		}
	}
	if e := r.nextEvent(); e.Kind != EventEnded || !e.Asked {
		t.Errorf("%+v", e)
	}
	if _, err := r.send(OpKill, "n1"); err != nil {
		t.Fatal(err)
	}
	r.nextEvent()
	if _, err := r.send(OpForget, "n1"); err != nil {
		t.Fatal(err)
	}
	if _, err := r.send(OpForget, "n1"); err == nil || !strings.Contains(err.Error(), "name one of n2, n3") {
		t.Errorf("forget a node twice: %v", err)
	}
	if _, err := os.Stat(r.workspace.Log("n1")); !os.IsNotExist(err) {
		t.Errorf("the files of the forgotten node still exist: %v", err)
	}
	if added, err := r.send(OpAdd, ""); err != nil || added[0].Name != "n5" || r.states() != "n2 ready, n3 ready, n5 ready" {
		t.Errorf("%v, %v: %s", added, err, r.states())
	}
	nodes, err := r.workspace.Nodes()
	if err != nil || len(nodes) != 3 || nodes[0].Name != "n2" || nodes[2].Name != "n5" {
		t.Errorf("%v, %v", nodes, err)
	}
}
