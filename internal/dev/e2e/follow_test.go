//go:build e2e

package e2e

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// daemon is a process that runs beside a cluster, with its output in a file.
type daemon struct {
	t       *testing.T
	command *exec.Cmd
	log     string
}

func startDaemon(t *testing.T, program string, args ...string) *daemon {
	t.Helper()
	d := &daemon{t, exec.CommandContext(t.Context(), program, args...), filepath.Join(t.TempDir(), "log")}
	log, err := os.Create(d.log)
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	d.command.Stdout, d.command.Stderr = log, log
	if err := d.command.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if _ = d.stopWith(syscall.SIGKILL); t.Failed() {
			text := d.readLog()
			t.Logf("%s:\n%s", program, text[max(0, len(text)-2000):])
		}
	})
	return d
}

func (d *daemon) stopWith(signal os.Signal) error {
	_ = d.command.Process.Signal(signal)
	return d.command.Wait()
}

func (d *daemon) readLog() []byte {
	text, _ := os.ReadFile(d.log)
	return text
}

// awaitPoint waits until a follower has stored all earlier writes. It returns that point's time, and the totals of all its points.
func (d *daemon) awaitPoint() (sum repository.PointReport) {
	d.t.Helper()
	now := time.Now()
	clustertest.Await(d.t, "a restore point", func() bool {
		sum = repository.PointReport{}
		for line := range bytes.Lines(d.readLog()) {
			if p := new(repository.PointReport); json.Unmarshal(line, p) == nil {
				sum.Time, sum.Oldest, sum.Bytes, sum.WholeLeaves = p.Time, p.Oldest, sum.Bytes+p.Bytes, sum.WholeLeaves+p.WholeLeaves
			}
		}
		return sum.Oldest.After(now)
	})
	return sum
}

// prepareMinIO returns a function that starts a MinIO server with the bucket "backups". It sets the environment so that commands
// use only that server, and so that the server contacts no other host.
func prepareMinIO(t *testing.T) (start func() *daemon) {
	t.Helper()
	if _, err := exec.LookPath("minio"); err != nil {
		t.Skip("minio is missing")
	}
	data, certificates, address := t.TempDir(), t.TempDir(), fmt.Sprint("127.0.0.1:", clustertest.FreePortBase(t, 1)+1)
	if err := os.Mkdir(filepath.Join(data, "backups"), 0o700); err != nil {
		t.Fatal(err)
	}
	useObjectStore(t, "http://"+address)
	for name, value := range map[string]string{
		"MINIO_ROOT_USER": "ann", "MINIO_ROOT_PASSWORD": "long-secret", "AWS_SECRET_ACCESS_KEY": "long-secret",
		"MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off", "MINIO_BROWSER": "off",
	} {
		t.Setenv(name, value)
	}
	return func() *daemon {
		server := startDaemon(t, "minio", "server", "--quiet", "--address", address, "--certs-dir", certificates, data)
		clustertest.Await(t, "MinIO to start", func() bool {
			status, _ := clustertest.Send(http.MethodGet, address, "/minio/health/cluster", "")
			return status == http.StatusOK
		})
		return server
	}
}

// replaceValue writes a value with a causal context, and returns the next context. A restore keeps the hash of such a record, unlike
// that of an overwrite.
func replaceValue(t *testing.T, url, value, causalContext string) string {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPut, url, strings.NewReader(value))
	if err != nil {
		t.Fatal(err)
	}
	if req.Close = true; causalContext != "" {
		req.Header.Set("X-Starling-Context", causalContext)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	if err := resp.Body.Close(); err != nil || resp.StatusCode != http.StatusNoContent {
		t.Fatalf("PUT %s: %s, %v", url, resp.Status, err)
	}
	return resp.Header.Get("X-Starling-Context")
}

// TestFollowSurvivesKills kills the object store, the follower and a node in turn, and restores the time after each failure.
func TestFollowSurvivesKills(t *testing.T) {
	const url = "s3://backups/shop"
	startStore := prepareMinIO(t)
	store, cluster := startStore(), clustertest.New(t, 3, 3)
	nodes := cluster.StartFounders("--partitions=16")
	startFollower := func() *daemon {
		return startDaemon(t, clustertest.Binary, "backup", "follow", url, "--every=500ms", "-o", "json", "--endpoint="+nodes[0].URL)
	}
	contexts := make(map[int]string)
	writeValues := func(count int) {
		for i := range count {
			var value strings.Builder
			for value.Len() < 200 {
				value.WriteString(rand.Text())
			}
			contexts[i] = replaceValue(t, fmt.Sprint(nodes[1].URL, "/v1/kv/b/key", i), value.String()[:200], contexts[i])
		}
	}
	writeValues(300)
	follower, states := startFollower(), make(map[string][]string)
	noteState := func() repository.PointReport {
		p := follower.awaitPoint()
		states[p.Time.Format(time.RFC3339Nano)] = recordHashes(t, nodes[1])
		return p
	}
	before := follower.awaitPoint()
	writeValues(300)
	after := noteState()
	t.Logf("300 changed values of 200 bytes stored %d bytes", after.Bytes-before.Bytes)
	if after.Bytes-before.Bytes >= 80_000 || after.WholeLeaves > 0 {
		t.Errorf("want under 80 KB and no whole leaves, of which there are %d", after.WholeLeaves)
	}

	_ = store.stopWith(syscall.SIGKILL)
	writeValues(40)
	clustertest.Await(t, "a failed upload", func() bool { return bytes.Contains(follower.readLog(), []byte("retrying")) })
	startStore()
	noteState()

	writeValues(30)
	_ = follower.stopWith(syscall.SIGKILL)
	writeValues(20)
	follower = startFollower()
	noteState()

	nodes[0].Kill()
	writeValues(10)
	noteState()

	writeValues(5)
	if err := follower.stopWith(syscall.SIGTERM); err != nil {
		t.Errorf("stop the follower: %v", err)
	}
	states["latest"] = recordHashes(t, nodes[1])
	if at := nodes[1].Metric("starling_backup_point_timestamp_seconds"); at < float64(after.Oldest.Unix()) {
		t.Errorf("the node reports a restore point at %v", at)
	}
	if out, err := cluster.Run(clustertest.Binary, "backup", "prune", url, "--window=7d"); err != nil {
		t.Errorf("prune: %v: %s", err, out)
	}
	if out, err := cluster.Run(clustertest.Binary, "backup", "list", url); err != nil || !strings.Contains(out, "restorable from") {
		t.Errorf("list: %v: %s", err, out)
	}
	for at, want := range states {
		t.Run("restore", func(t *testing.T) {
			target := clustertest.New(t, 1, 1).StartFounders("--partitions=16")[0]
			if out, err := cluster.CLI(target.URL, "backup", "restore", url, "--at="+at); err != nil {
				t.Fatalf("--at %s: %v: %s", at, err, out)
			}
			if got := recordHashes(t, target); len(got) != 300 || !slices.Equal(got, want) {
				t.Errorf("the %d records that --at %s restores differ from those of that time", len(got), at)
			}
		})
	}
}
