//go:build e2e

package chaos

import (
	"errors"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/chaos/rig"
	"github.com/starling-kv/starling/internal/devcluster/clustertest"
)

// TestDoctor has a node of three suffer one fault after the other, and the doctor find each of
// them, and nothing else. Between them it finds nothing.
func TestDoctor(t *testing.T) { //nolint:tparallel // the faults share one cluster
	t.Parallel()
	if testing.Short() {
		t.Skip("takes minutes, most of which it waits")
	}
	s := clustertest.New(t, founders, founders)
	c := &clinic{Cluster: s, nodes: s.StartFounders("--reap-after=1s", "--reap-every=1s")}
	c.well()
	t.Run("down", c.down)
	t.Run("poor machine", c.poor)
	t.Run("slow disk, wrong clock", c.slow)
	t.Run("out of reach", c.hidden)
	t.Run("another secret", c.stranger)
	t.Run("emptied", c.emptied)
	t.Run("quarantine", c.removed)
}

// clinic is a cluster whose last node is ill now and then.
type clinic struct {
	*clustertest.Cluster

	nodes []*clustertest.Node
}

// again starts the patient once more.
func (c *clinic) again(flags ...string) *clustertest.Node {
	last := c.nodes[founders-1]
	last.Stop()
	last.Start(flags...)
	return last
}

// finds waits until the doctor says all of these, and nothing more than that.
func (c *clinic) finds(t *testing.T, want ...string) {
	t.Helper()
	begun, out := time.Now(), ""
	for time.Since(begun) < 40*time.Second {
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
			t.Logf("after %v:\n%s", time.Since(begun).Round(time.Second), out)
			return
		}
		pause(t, 500*time.Millisecond)
	}
	t.Fatalf("the doctor does not find %q alone:\n%s", want, out)
}

// well waits until nothing is wrong.
func (c *clinic) well() {
	c.T.Helper()
	c.finds(c.T)
}

func (c *clinic) down(t *testing.T) {
	// Without a write id a delete can be removed for good at once.
	w := &typedWorld{t: t, nodes: c.Endpoints()[:1], http: &http.Client{Timeout: 5 * time.Second}}
	keys := strings.Fields("a b c d e f g h") // of some, the first owner is another node
	for _, key := range keys {
		w.must(http.MethodPut, "/kv/carts/"+key+"?overwrite=true", "milk")
	}
	c.nodes[founders-1].Kill()
	for _, key := range keys {
		w.must(http.MethodDelete, "/kv/carts/"+key+"?overwrite=true", "")
	}
	c.finds(t, "FAIL  n3 is down, and deletes wait for it for ")
	c.again().AwaitReady()
	c.well()
}

// poor has the machine allow few open files, and have little space on its disk; and its
// certificate ends.
func (c *clinic) poor(t *testing.T) {
	c.Prefix = func(int) []string { return []string{"sh", "-c", `ulimit -n 1024; exec "$@"`, "sh"} }
	dir := t.TempDir()
	cert, key := filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	writeCertificate(t, cert, key, 24*time.Hour)
	c.again("--tls-cert="+cert, "--tls-key="+key, "--min-free="+c.free(t, 0.5)).AwaitReady()
	c.Prefix = nil
	c.finds(t, "WARN  n3 may open 1,024 files, and needs 4,096: LimitNOFILE=65536",
		"WARN  the certificate of n3 ends in 23 h: write the next one to "+cert,
		"WARN  the disk of n3 is nearly full: ")
	c.again("--min-free=" + c.free(t, 1.3))
	c.finds(t, "FAIL  n3 refuses writes: ")
	c.again().AwaitReady()
	c.well()
}

// free returns so many times the space that is free on the disk.
func (c *clinic) free(t *testing.T, times float64) string {
	t.Helper()
	var disk unix.Statfs_t
	if err := unix.Statfs(c.Dir, &disk); err != nil {
		t.Fatal(err)
	}
	return strconv.FormatUint(uint64(times*float64(disk.Bavail*uint64(disk.Bsize))), 10)
}

// slow runs a build whose syncs take 200 ms longer, on a machine whose clock is two minutes ahead.
func (c *clinic) slow(t *testing.T) {
	const ahead = "func() time.Time { return time.Now().Add(2*time.Minute) }"
	c.Program = buildWith(t, map[string][2]string{
		"../node/storage/badgerengine/datasync_linux.go": {
			"func datasync(f *os.File) error {\n", "func datasync(f *os.File) error {\n\t_ = unix.Nanosleep(&unix.Timespec{Nsec: 200e6}, nil)\n",
		},
		"../node/store.go": {
			"Now: time.Now, Clock: NewClock(time.Now)",
			"Now: " + ahead + ", Clock: NewClock(" + ahead + ")",
		},
	})
	c.again().AwaitReady()
	c.Program = clustertest.Binary
	c.finds(t, "WARN  the clock of n3 is 2m0s ahead: set it", "WARN  writes are slow on n3: a sync of its disk takes 20")
	c.again().AwaitReady()
	c.well()
}

// buildWith builds the program with other texts in some of its files. The product knows nothing of
// that.
func buildWith(t *testing.T, changes map[string][2]string) string {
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

// hidden has the node advertise an address where nobody reaches it, and then one where only its
// gossip is reached, as behind a port that is closed one way.
func (c *clinic) hidden(t *testing.T) {
	const elsewhere = "--advertise-host=127.0.0.2"
	_, port, _ := strings.Cut(c.nodes[founders-1].Peer, ":")
	c.again(elsewhere)
	c.finds(t, "FAIL  n3 cannot be reached by n1, n2 at 127.0.0.2:"+port+": open the port, or set --advertise-host")
	_, gossip, _ := strings.Cut(c.nodes[founders-1].Gossip, ":")
	c.again(elsewhere, "--gossip=0.0.0.0:"+gossip)
	c.finds(t, "FAIL  n3 cannot be reached by n1, n2 at 127.0.0.2:"+port+": open the port, or set --advertise-host")
	c.again().AwaitReady()
	c.well()
}

// stranger gives the node another secret, and then the right one, while it runs.
func (c *clinic) stranger(t *testing.T) {
	file := filepath.Join(t.TempDir(), "secret")
	give := func(digits string) {
		if err := os.WriteFile(file, []byte(strings.Repeat(digits, 32)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	give("6b")
	c.again("--secret-file=" + file)
	c.finds(t, "FAIL  n3 has another secret than n1, n2: copy the secret file of n1 to n3")
	give("5a")
	c.well()
	c.again().AwaitReady()
}

func (c *clinic) emptied(t *testing.T) {
	last := c.nodes[founders-1]
	last.Stop()
	if err := os.RemoveAll(last.DataDir()); err != nil {
		t.Fatal(err)
	}
	c.again().Wait()
	c.finds(t, "FAIL  n3 is down: it came back without its data, and was refused: mount its disk")
	c.again("--rejoin-empty").AwaitReady()
	c.well()
}

// removed has the others remove the node while it is down: what it had goes into quarantine.
func (c *clinic) removed(t *testing.T) {
	w := &typedWorld{t: t, nodes: c.Endpoints()[:1], http: &http.Client{Timeout: 5 * time.Second}}
	w.must(http.MethodPut, "/kv/carts/bob?overwrite=true&w=3", "milk")
	c.nodes[founders-1].Kill()
	c.finds(t, "FAIL  n3 is down: start it; or, if its disk is lost: starling cluster remove n3")
	c.MustCLI(c.nodes[0].URL, "cluster", "remove", "n3", "--yes=n3", "--wait")
	c.again(manualJoin).Wait()
	c.again(manualJoin).AwaitReady()
	c.finds(t, "WARN  n3 has 1 record in quarantine, which wait for a person: starling quarantine")
}
