package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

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

// TestRecoveryCommands has one of two zones go down, restarts the survivor, and then brings the
// other zone back without its disk. With n=1 that loses half of the partitions.
func TestRecoveryCommands(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "cluster")
	d := startDevWithRole(t, "real", "--nodes=2", "--zones=2", "--dir="+dir, "--set=partitions=16", "--set=default-n=1")
	t.Setenv("STARLING_ENDPOINT", d.next().Client)
	d.next()
	expectRun(t, 0, "", "put carts/ann milk --n=2 --w=2")
	expectRun(t, 0, "n1 already serves its data", "cluster confirm-start n1")
	expectRun(t, ExitUsage, "there is no member n9", "cluster confirm-start n9 --yes")
	expectRun(t, 0, "no node reports lost data", "cluster acknowledge-loss")

	killed := d.begin("kill", "n1", "n2")
	d.next()
	d.next()
	<-killed
	restarted := d.begin("restart", "n1")
	awaitOutput(t, "starling cluster confirm-start n1", "doctor")
	expectRun(t, ExitUsage, "add --yes", "cluster confirm-start n1")
	expectRun(t, 0, "n1 serves its data", "cluster confirm-start n1 --yes")
	d.next()
	<-restarted
	expectRun(t, 0, "milk", "get carts/ann --n=2 --r=local_quorum")

	if err := os.RemoveAll(filepath.Join(dir, "n2", "data")); err != nil {
		t.Fatal(err)
	}
	restarted = d.begin("restart", "n2")
	d.next()
	<-restarted
	awaitOutput(t, "FAIL  data was lost in 8 of 16 partitions", "doctor")
	expectRun(t, ExitUsage, "add --yes", "cluster acknowledge-loss")
	expectRun(t, 0, "acknowledged the loss of data in 8 partitions", "cluster acknowledge-loss --yes")
	expectRun(t, 0, "no node reports lost data", "cluster acknowledge-loss")
}
