//go:build e2e

package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/admincmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

// TestClusterChanges adds a node to a real cluster that has authentication on, and then makes the first node
// leave.
func TestClusterChanges(t *testing.T) {
	d := startDevWithRole(t, "real", "--nodes=1", "--set=access=closed")
	first := d.next()
	t.Setenv("STARLING_ENDPOINT", first.Client)
	known, err := base.ReadSecrets(filepath.Join(filepath.Dir(filepath.Dir(first.Log)), "secret"), "")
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
	expect(base.ExitUsage, "there is no node n2", "cluster join n2 --yes")
	expect(base.ExitUsage, "add --yes", "cluster leave n1")
	expect(base.ExitFailure, "no node would be left", "cluster leave n1 --yes")
	expect(base.ExitFailure, "starling cluster leave n1 --wait", "cluster --only=n2,n3")
	expect(0, "layout 1 is active", "cluster --only=n1,n2")
	expect(base.ExitFailure, "no change is in progress", "cluster cancel --yes")

	added := d.begin("add")
	second := d.next()
	if r := <-added; r.code != 0 || r.out != "n2 is a member\n" {
		t.Fatalf("add: %+v", r)
	}
	expect(0, "layout 3: n2 gets weight 2", "cluster set n2 --weight=2 --dry-run")
	expect(0, "the change is complete", "cluster set n2 --zone=z1 --yes --wait")
	removed := d.begin("remove", "n1")
	if e := d.next(); e.Name != "n1" || !e.Expected {
		t.Errorf("%+v", e)
	}
	if r := <-removed; r.code != 0 || r.out != "n1 is removed\n" {
		t.Fatalf("remove: %+v", r)
	}

	t.Setenv("STARLING_ENDPOINT", second.Client)
	expect(0, "milk", "get carts/ann")
	var s admincmd.ClusterSummary
	r := starling(t, "", "cluster", "-o", "json")
	if err := json.Unmarshal([]byte(r.out), &s); err != nil || s.Layout != 4 || len(s.Members) != 1 || s.Members[0].Zone != "z1" {
		t.Errorf("%v: %+v", err, r)
	}
}

// expectRun runs a command line, and checks its exit code and that its output contains want.
func expectRun(t *testing.T, code int, want, args string) {
	t.Helper()
	if r := starling(t, "", strings.Fields(args)...); r.code != code || !strings.Contains(r.out+r.err, want) {
		t.Fatalf("starling %s: %+v, want exit %d and %q", args, r, code, want)
	}
}

// TestOKToStop checks on real nodes that cluster ok-to-stop refuses while another replica is down, and agrees
// once that replica is back.
func TestOKToStop(t *testing.T) {
	d := startDevWithRole(t, "real", "--nodes=3", "--set=partitions=16")
	t.Setenv("STARLING_ENDPOINT", d.next().Client)
	d.next()
	d.next()
	expectRun(t, 0, "n3 may be stopped", "cluster ok-to-stop n3 --wait 1m")
	expectRun(t, 0, "n1 may be stopped", "cluster ok-to-stop --self --wait 1m")
	expectRun(t, base.ExitUsage, "either it or a name", "cluster ok-to-stop n3 --self")
	expectRun(t, base.ExitUsage, "there is no node n9", "cluster ok-to-stop n9 --wait 1m")
	expectRun(t, base.ExitUsage, "cannot be negative", "cluster ok-to-stop --wait=-1s")

	killed := d.begin("kill", "n3")
	d.next()
	<-killed
	expectRun(t, base.ExitFailure, `{"node":"n2","ok":false,"reasons":[{"code":"replica_down","node":"n3"`, "cluster ok-to-stop n2 -o json")
	expectRun(t, base.ExitFailure, "it is not safe to stop a member now", "cluster ok-to-stop --wait 100ms")
	expectRun(t, 0, "", "put carts/ann milk")

	restarted := d.begin("restart", "n3")
	expectRun(t, 0, "n2 may be stopped", "cluster ok-to-stop n2 --wait 1m")
	d.next()
	<-restarted
	expectRun(t, 0, "", "status --replicas")
}

// awaitOutput repeats a command line until its output contains want.
func awaitOutput(t *testing.T, want, args string) {
	t.Helper()
	poll, timeout := time.NewTicker(100*time.Millisecond), time.After(time.Minute)
	defer poll.Stop()
	for {
		r := starling(t, "", strings.Fields(args)...)
		if strings.Contains(r.out+r.err, want) {
			return
		}
		select {
		case <-poll.C:
		case <-timeout:
			t.Fatalf("starling %s: %+v, want %q", args, r, want)
		}
	}
}

// TestRecoveryCommands checks the operator's recovery commands on two real nodes, each in its own zone. It
// takes one node down, restarts the surviving node, and then brings the first node back with an empty disk.
// With n=1, that loses half of the partitions.
func TestRecoveryCommands(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "cluster")
	d := startDevWithRole(t, "real", "--nodes=2", "--zones=2", "--dir="+dir, "--set=partitions=16", "--set=default-n=1")
	t.Setenv("STARLING_ENDPOINT", d.next().Client)
	d.next()
	key := "carts/ann" // a read with n=2 also needs the replica for n=1, which must therefore be the surviving node
	for strings.Contains(starling(t, "", "status", "--key", key, "-o", "json").out, `"preference":[{"node":"n2"`) {
		key += "a"
	}
	expectRun(t, 0, "", "put "+key+" milk --n=2 --w=2")
	expectRun(t, 0, "n1 already serves its data", "cluster confirm-start n1")
	expectRun(t, base.ExitUsage, "there is no member n9", "cluster confirm-start n9 --yes")
	expectRun(t, 0, "no node reports lost data", "cluster acknowledge-loss")

	killed := d.begin("kill", "n1", "n2")
	d.next()
	d.next()
	<-killed
	restarted := d.begin("restart", "n1")
	awaitOutput(t, "starling cluster confirm-start n1", "doctor")
	expectRun(t, base.ExitUsage, "add --yes", "cluster confirm-start n1")
	expectRun(t, 0, "n1 serves its data", "cluster confirm-start n1 --yes")
	d.next()
	<-restarted
	expectRun(t, 0, "milk", "get "+key+" --n=2 --r=local_quorum")

	if err := os.RemoveAll(filepath.Join(dir, "n2", "data")); err != nil {
		t.Fatal(err)
	}
	restarted = d.begin("restart", "n2")
	d.next()
	<-restarted
	awaitOutput(t, "FAIL  data was lost in 8 of 16 partitions", "doctor")
	expectRun(t, base.ExitUsage, "add --yes", "cluster acknowledge-loss")
	expectRun(t, 0, "acknowledged the loss of data in 8 partitions", "cluster acknowledge-loss --yes")
	expectRun(t, 0, "no node reports lost data", "cluster acknowledge-loss")
}
