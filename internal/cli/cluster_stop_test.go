package cli

import (
	"strings"
	"testing"
)

// expectRun runs a command line, and checks its exit code and that its output contains want.
func expectRun(t *testing.T, code int, want, args string) {
	t.Helper()
	if r := starling(t, "", strings.Fields(args)...); r.code != code || !strings.Contains(r.out+r.err, want) {
		t.Fatalf("starling %s: %+v, want exit %d and %q", args, r, code, want)
	}
}

// TestOKToStop follows one step of a rolling restart on real nodes.
func TestOKToStop(t *testing.T) {
	d := startDevWithRole(t, "real", "--nodes=3", "--set=partitions=16")
	t.Setenv("STARLING_ENDPOINT", d.next().Client)
	d.next()
	d.next()
	expectRun(t, 0, "n3 may be stopped", "cluster ok-to-stop n3 --wait 1m")
	expectRun(t, 0, "n1 may be stopped", "cluster ok-to-stop --self --wait 1m")
	expectRun(t, ExitUsage, "either it or a name", "cluster ok-to-stop n3 --self")
	expectRun(t, ExitUsage, "there is no node n9", "cluster ok-to-stop n9 --wait 1m")
	expectRun(t, ExitUsage, "cannot be negative", "cluster ok-to-stop --wait=-1s")

	killed := d.begin("kill", "n3")
	d.next()
	<-killed
	expectRun(t, ExitFailure, `{"node":"n2","ok":false,"reasons":[{"code":"replica_down","node":"n3"`, "cluster ok-to-stop n2 -o json")
	expectRun(t, ExitFailure, "it is not safe to stop a member now", "cluster ok-to-stop --wait 100ms")
	expectRun(t, 0, "", "put carts/ann milk")

	restarted := d.begin("restart", "n3")
	expectRun(t, 0, "n2 may be stopped", "cluster ok-to-stop n2 --wait 1m")
	d.next()
	<-restarted
	expectRun(t, 0, "", "status --replicas")
}
