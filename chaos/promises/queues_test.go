//go:build e2e

package promises

import (
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// queueResult matches a line in the table that kills.py prints. It captures the columns PROGRAM, ONCE, TWICE,
// NEVER and KILLS.
var queueResult = regexp.MustCompile(`(?m)^(\w+) +\S+ +\d+ +(\d+) +(\d+) +(\d+) +(\d+) `)

// TestJobQueues runs Celery and BullMQ with bench/queues/kills.py, which kills a node every few seconds. The
// -size flag sets the number of jobs for each library. The clients use a node that is never killed, because a
// broken connection can lose a job with any Redis server. Every job must therefore run exactly once.
func TestJobQueues(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Hour)
	defer cancel()
	libraries := []string{"celery", "bullmq"}
	run := func(script string, args ...string) string {
		cmd := exec.CommandContext(ctx, "../../bench/queues/"+script, append(args, libraries...)...)
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // lets the script stop its nodes and workers
		cmd.WaitDelay = time.Minute
		out, err := cmd.CombinedOutput()
		if t.Logf("%s", out); err != nil {
			t.Fatalf("broken: %s has lost jobs or could not run them: %v", script, err)
		}
		return string(out)
	}
	// The first use installs the libraries. Do that beforehand, so that every counted kill happens while jobs run.
	n := startNodes(newCluster(t, 1))[0]
	run("run.sh", "redis://"+n.Redis+"/8")
	n.Kill()

	table := run("kills.py", "--spare", "--every=3", fmt.Sprintf("--port-base=%d", clustertest.FreePortBase(t, 5)),
		"--jobs", strconv.Itoa(*size), "--workers", "2", "--visibility-timeout", "30")
	results := queueResult.FindAllStringSubmatch(table, -1)
	if len(results) != len(libraries) {
		t.Fatalf("broken: kills.py printed %d results, want %d", len(results), len(libraries))
	}
	kills := 0
	for _, r := range results {
		library, once, twice, never := r[1], r[2], r[3], r[4]
		if once != strconv.Itoa(*size) || twice != "0" || never != "0" {
			t.Fatalf("broken: of %d %s jobs, %s ran once, %s more than once and %s never", *size, library, once, twice, never)
		}
		count, _ := strconv.Atoi(r[5])
		checkGoalf(t, count > 0, "%s finished before the first kill", library)
		kills += count
	}
	t.Logf("figure: %d kills, %s jobs, each ran exactly once", kills, formatCount(len(libraries)**size))
}
