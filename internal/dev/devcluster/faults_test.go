package devcluster

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// A node must see each change as soon as its request has returned, although it caches the fault file.
func TestNetworkFaults(t *testing.T) {
	r := startTestCluster(t, 4, nil, nil)
	r.awaitReady(4)
	nodes, err := r.workspace.Nodes()
	if err != nil {
		t.Fatal(err)
	}
	file := devcontrol.FaultFile{Path: r.workspace.Faults()}
	const slow = 200 * time.Millisecond
	for _, step := range []struct {
		op          devcontrol.Op
		names, want string
		set         time.Duration
		cut         bool // between n1 and n3, as is delay
		delay       time.Duration
	}{
		{op: devcontrol.OpPartition, names: "n1,n9", want: `no node "n9"`},
		{op: devcontrol.OpPartition, names: "n1,n2,n3,n4", want: "name only the nodes to cut off"},
		{op: devcontrol.OpSlow, names: "n3", set: time.Minute, want: "use 0 to 500ms"},
		{op: devcontrol.OpSlow, names: "n3", set: -slow, want: "use 0 to 500ms"},
		{op: "shake", names: "n3", want: "unknown operation"},
		{op: devcontrol.OpPartition, names: "n1,n3", want: "partitioned into n1,n3 | n2,n4"},
		{op: devcontrol.OpPartition, names: "n3", want: "partitioned into n1 | n2,n4 | n3", cut: true},
		{op: devcontrol.OpSlow, names: "n3", set: slow, want: "| n3; n3 is slowed by 200ms", cut: true, delay: slow},
		{op: devcontrol.OpWipe, names: "n3", want: "was not wiped", cut: true, delay: slow},
		{op: devcontrol.OpRestart, names: "n3", want: "ready after starling dev heal", cut: true, delay: slow},
		{op: devcontrol.OpHeal, want: "no faults"},
	} {
		var list []devcontrol.Status
		if step.op == devcontrol.OpSlow {
			list, err = devcontrol.SendDelay(t.Context(), r.socket, step.names, step.set)
		} else {
			list, err = r.send(step.op, step.names)
		}
		got := DescribeNetwork(list)
		if err != nil {
			got = err.Error()
		}
		cut, delay := file.LookUpLink(nodes[0].Peer, nodes[2].Peer)
		gossipCut, _ := file.LookUpLink(nodes[2].Gossip, nodes[0].Gossip)
		if !strings.Contains(got, step.want) || cut != step.cut || gossipCut != step.cut || delay != step.delay {
			t.Errorf("%+v: got %q, cut %v, gossip cut %v, delay %v", step, got, cut, gossipCut, delay)
		}
	}
	if listed := file.ReadTable().ByAddress; len(listed) > 0 {
		t.Errorf("the file lists nodes that have no fault: %v", listed)
	}
}

func TestWipeDeletesDataOnce(t *testing.T) {
	r := startTestCluster(t, 2, nil, nil)
	r.awaitReady(2)
	for _, op := range []devcontrol.Op{devcontrol.OpWipe, devcontrol.OpRestart} {
		if err := os.MkdirAll(r.workspace.Data("n2"), 0o700); err != nil {
			t.Fatal(err)
		}
		if _, err := r.send(op, "n2"); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(r.workspace.Data("n2")); os.IsNotExist(err) != (op == devcontrol.OpWipe) {
			t.Errorf("the data directory after %s: %v", op, err)
		}
	}
}
