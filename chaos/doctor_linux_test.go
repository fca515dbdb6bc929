//go:build e2e

package chaos

import (
	"errors"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/rig"
)

// TestDoctor causes one problem after another on one node of three. starling doctor must report each problem
// and nothing else, and must report nothing once the problem is fixed.
func TestDoctor(t *testing.T) { //nolint:tparallel // the faults share one cluster
	t.Parallel()
	if testing.Short() {
		t.Skip("takes minutes, mostly waiting")
	}
	s := clustertest.New(t, founders, founders)
	c := &doctorCluster{Cluster: s, nodes: s.StartFounders("--reap-after=1s", "--reap-every=1s")}
	c.awaitNoFindings()
	t.Run("down", c.testNodeDown)
	t.Run("low resources", c.testLowResources)
	t.Run("slow disk, wrong clock", c.testSlowDiskAndClock)
	t.Run("unreachable", c.testUnreachable)
	t.Run("wrong secret", c.testWrongSecret)
	t.Run("lost data", c.testLostData)
	t.Run("quarantine", c.testQuarantine)
}

// doctorCluster is a cluster on whose last node the test causes problems.
type doctorCluster struct {
	*clustertest.Cluster

	nodes []*clustertest.Node
}

// restartLast stops the last node, and starts it with additional flags. It does not wait until the node is
// ready.
func (c *doctorCluster) restartLast(flags ...string) *clustertest.Node {
	last := c.nodes[founders-1]
	last.Stop()
	last.Start(flags...)
	return last
}

// awaitFindings waits until starling doctor reports exactly the wanted failures and warnings.
func (c *doctorCluster) awaitFindings(t *testing.T, want ...string) {
	t.Helper()
	start, out := time.Now(), ""
	for time.Since(start) < 40*time.Second {
		var err error
		out, err = c.CLI(c.nodes[0].URL, "doctor")
		code := 0
		if exit := new(exec.ExitError); errors.As(err, &exit) {
			code = exit.ExitCode()
		}
		wrong := strings.Count(out, "FAIL  ") + strings.Count(out, "WARN  ")
		missing := false
		for _, text := range want {
			missing = missing || !strings.Contains(out, text)
		}
		if !missing && wrong == len(want) && code == min(1, len(want)) {
			t.Logf("after %v:\n%s", time.Since(start).Round(time.Second), out)
			return
		}
		pause(t, 500*time.Millisecond)
	}
	t.Errorf("starling doctor does not report exactly %q:\n%s", want, out)
	for _, n := range c.nodes {
		t.Logf("log of %s (running: %t):\n%s", n.Name, n.Running(), n.Log())
	}
	t.FailNow()
}

// awaitNoFindings waits until starling doctor reports no problem.
func (c *doctorCluster) awaitNoFindings() {
	c.T.Helper()
	c.awaitFindings(c.T)
}

func (c *doctorCluster) testNodeDown(t *testing.T) {
	// This client sends no write IDs (used to detect retries), so the tombstones of its deletes can be
	// garbage-collected immediately.
	w := &rawClient{t: t, nodes: c.Endpoints()[:1], http: &http.Client{Timeout: 5 * time.Second}}
	// with this many keys, some have a first replica other than n3, the node that is killed below
	keys := strings.Fields("a b c d e f g h")
	for _, key := range keys {
		w.mustSend(http.MethodPut, "/kv/carts/"+key+"?overwrite=true", "milk")
	}
	c.nodes[founders-1].Kill()
	for _, key := range keys {
		w.mustSend(http.MethodDelete, "/kv/carts/"+key+"?overwrite=true", "")
	}
	c.awaitFindings(t, "FAIL  n3 is down and has blocked tombstone garbage collection for ")
	c.restartLast().AwaitReady()
	c.awaitNoFindings()
	// The next fault could interrupt the collection, and testQuarantine counts the records that remain.
	took := clustertest.Await(t, "the tombstones are collected", func() bool {
		return !slices.ContainsFunc(c.nodes, func(n *clustertest.Node) bool {
			status, records := clustertest.Send(http.MethodGet, n.Admin, "/v1/replica?partition=0-1023", "")
			return status != http.StatusOK || strings.Contains(records, "carts")
		})
	})
	t.Logf("the tombstones were collected after %v", took)
}

// testLowResources runs the node with a low limit on open files, little free disk space, and a certificate
// that expires soon.
func (c *doctorCluster) testLowResources(t *testing.T) {
	c.Prefix = func(int) []string { return []string{"sh", "-c", `ulimit -n 1024; exec "$@"`, "sh"} }
	dir := t.TempDir()
	cert, key := filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	writeCertificate(t, cert, key, 24*time.Hour)
	c.restartLast("--tls-cert="+cert, "--tls-key="+key, "--min-free="+c.freeSpaceTimes(t, 0.5)).AwaitReady()
	c.Prefix = nil
	c.awaitFindings(t, "WARN  n3 may open 1,024 files, and needs 4,096: set LimitNOFILE=65536",
		"WARN  the certificate of n3 expires in 23 h: write a new one to "+cert,
		"WARN  the disk of n3 is nearly full: ")
	c.restartLast("--min-free=" + c.freeSpaceTimes(t, 1.3))
	c.awaitFindings(t, "FAIL  n3 refuses writes: ")
	c.restartLast().AwaitReady()
	c.awaitNoFindings()
}

// freeSpaceTimes returns the free space on the disk in bytes, multiplied by a factor.
func (c *doctorCluster) freeSpaceTimes(t *testing.T, times float64) string {
	t.Helper()
	var disk unix.Statfs_t
	if err := unix.Statfs(c.Dir, &disk); err != nil {
		t.Fatal(err)
	}
	return strconv.FormatUint(uint64(times*float64(disk.Bavail*uint64(disk.Bsize))), 10)
}

// testSlowDiskAndClock runs a patched binary whose fsyncs take 200 ms longer and whose clock is two minutes
// ahead.
func (c *doctorCluster) testSlowDiskAndClock(t *testing.T) {
	const ahead = "func() time.Time { return time.Now().Add(2*time.Minute) }"
	c.Program = buildPatched(t, map[string][2]string{
		"../node/storage/internal/fileio/syncer_linux.go": {
			"Sync(f *os.File) error {\n", "Sync(f *os.File) error {\n\t_ = unix.Nanosleep(&unix.Timespec{Nsec: 200e6}, nil)\n",
		},
		"../node/store.go": {
			"Now: time.Now, Clock: core.NewClock(time.Now)",
			"Now: " + ahead + ", Clock: core.NewClock(" + ahead + ")",
		},
	})
	c.restartLast().AwaitReady()
	c.Program = clustertest.Binary
	c.awaitFindings(t, "WARN  the clock of n3 is 2m0s ahead: correct it", "WARN  writes are slow on n3: an fsync takes ")
	c.restartLast().AwaitReady()
	c.awaitNoFindings()
}

// buildPatched builds starling with one replacement {old, new} in each of the given source files, and returns
// the path of the binary. The production code therefore needs no test hooks.
func buildPatched(t *testing.T, changes map[string][2]string) string {
	t.Helper()
	texts := make(map[string][]byte)
	for file, change := range changes {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		path, err := filepath.Abs(file)
		if err != nil || strings.Count(string(text), change[0]) != 1 {
			t.Fatalf("%s has changed: adapt this test (%v)", file, err)
		}
		texts[path] = []byte(strings.Replace(string(text), change[0], change[1], 1))
	}
	program, err := rig.Build(t.Context(), "..", t.TempDir(), texts)
	if err != nil {
		t.Fatal(err)
	}
	return program
}

// testUnreachable makes the node advertise an address at which it is unreachable. It then makes only the
// gossip port reachable there, as if a firewall blocked inbound connections to the peer port.
func (c *doctorCluster) testUnreachable(t *testing.T) {
	const elsewhere = "--advertise-host=127.0.0.2"
	_, port, _ := strings.Cut(c.nodes[founders-1].Peer, ":")
	c.restartLast(elsewhere)
	c.awaitFindings(t, "FAIL  n3 cannot be reached by n1, n2 at 127.0.0.2:"+port+": open the port, or set --advertise-host")
	_, gossip, _ := strings.Cut(c.nodes[founders-1].Gossip, ":")
	c.restartLast(elsewhere, "--gossip=0.0.0.0:"+gossip)
	c.awaitFindings(t, "FAIL  n3 cannot be reached by n1, n2 at 127.0.0.2:"+port+": open the port, or set --advertise-host")
	c.restartLast().AwaitReady()
	c.awaitNoFindings()
}

// testWrongSecret starts the node with the wrong secret, and then corrects the secret file while the node is
// running.
func (c *doctorCluster) testWrongSecret(t *testing.T) {
	file := filepath.Join(t.TempDir(), "secret")
	give := func(digits string) {
		if err := os.WriteFile(file, []byte(strings.Repeat(digits, 32)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	give("6b")
	c.restartLast("--secret-file=" + file)
	c.awaitFindings(t, "FAIL  n3 has a different cluster secret than n1, n2: copy the secret file of n1 to n3")
	give("5a")
	c.awaitNoFindings()
	c.restartLast().AwaitReady()
}

func (c *doctorCluster) testLostData(t *testing.T) {
	last := c.nodes[founders-1]
	last.Stop()
	if err := os.RemoveAll(last.DataDir()); err != nil {
		t.Fatal(err)
	}
	c.restartLast().AwaitExit()
	c.awaitFindings(t, "FAIL  n3 is down: it came back without its data, and was rejected: mount its disk")
	c.restartLast("--rejoin-empty").AwaitReady()
	c.awaitNoFindings()
}

// testQuarantine removes the node from the cluster while it is down. When the node returns, it must
// quarantine its old records.
func (c *doctorCluster) testQuarantine(t *testing.T) {
	w := &rawClient{t: t, nodes: c.Endpoints()[:1], http: &http.Client{Timeout: 5 * time.Second}}
	w.mustSend(http.MethodPut, "/kv/carts/bob?overwrite=true&w=3", "milk")
	c.nodes[founders-1].Kill()
	c.awaitFindings(t, "FAIL  n3 is down: start it, with --rejoin-empty if its disk is lost; "+
		"or, if it will not return: starling cluster remove n3")
	c.MustCLI(c.nodes[0].URL, "cluster", "remove", "n3", "--yes=n3", "--wait")
	c.restartLast(manualJoin).AwaitExit()
	c.restartLast(manualJoin).AwaitReady()
	c.awaitFindings(t, "WARN  n3 has 1 record in quarantine, waiting for an operator's decision: starling quarantine")
}
