package node

import (
	"context"
	"flag"
	"maps"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil/promlint"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
)

var update = flag.Bool("update", false, "write the golden files")

// Operators' dashboards depend on the metric names, so any change must show up in the golden file. The
// standard Go metrics are not included.
func TestMetricNames(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	if err := nodes[0].Backups().RecordBackup(schema.BackupInfo{Time: time.Now()}); err != nil {
		t.Fatal(err)
	}
	for range whatif.SampleInterval { // enough requests that at least one read and one write are sampled, along with peer latency
		doRequest(t, http.MethodGet, nodes[0].ClientURL()+"/kv/b/k", nil, nil)
		doRequest(t, http.MethodDelete, nodes[0].ClientURL()+"/kv/b/k?overwrite=true&sync=false", nil, nil)
	}
	scrapeUntil(t, nodes[0], "starling_whatif_missed_ratio{")
	scrapeUntil(t, nodes[0], "starling_whatif_write_p99_seconds{")
	scrapeUntil(t, nodes[0], "starling_coordinator_peer_p98_seconds{peer=\"n")
	res := scrapeUntil(t, nodes[0], "starling_antientropy_oldest_clean_seconds ")
	names := make(map[string]bool)
	for line := range strings.Lines(res.body) {
		if kind, ok := strings.CutPrefix(line, "# TYPE starling_"); ok {
			names["starling_"+kind] = true
		}
	}
	got := strings.Join(slices.Sorted(maps.Keys(names)), "")
	path := filepath.Join("testdata", "metrics.golden")
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("%s differs; run with -update and look at the difference. Got:\n%s", path, got)
	}
	for _, file := range []string{"grafana.json", "alerts.yml"} {
		for _, name := range regexp.MustCompile(`(starling|process|go)_\w+`).FindAllString(readDeployFile(t, file), -1) {
			if !strings.Contains(res.body, "# TYPE "+strings.TrimSuffix(strings.TrimSuffix(name, "_bucket"), "_count")+" ") {
				t.Errorf("deploy/%s uses the metric %s, which does not exist", file, name)
			}
		}
	}
	for _, line := range []string{
		`starling_standing_registered 1`, `starling_standing_partitions 64`, `starling_standing_fallen_partitions 0`,
		`starling_hints_owed{target="n2"} 0`, `starling_reap_missing{member="n3"} 0`, `starling_reap_waiting_seconds 0`,
	} {
		if !strings.Contains(res.body, line+"\n") {
			t.Errorf("the metrics lack %s", line)
		}
	}
	if problems, err := promlint.New(strings.NewReader(res.body)).Lint(); err != nil || len(problems) > 0 {
		t.Errorf("%v %v", problems, err)
	}
}

// readDeployFile returns the contents of a file in the deploy directory.
func readDeployFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "deploy", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// Every alert links to an existing row of the runbook. The test reads the links from alerts_test.yml, where
// the templates are expanded.
func TestAlertsLinkToTheRunbook(t *testing.T) {
	runbook, linked := readDeployFile(t, "../docs/runbook.md"), map[string]bool{}
	for _, link := range regexp.MustCompile(`runbook\.md#([a-z-]+)`).FindAllStringSubmatch(readDeployFile(t, "alerts_test.yml"), -1) {
		linked[link[1]] = true
		if !strings.Contains(runbook, `id="`+link[1]+`"`) {
			t.Errorf("the runbook has no row %s", link[1])
		}
	}
	if alerts := strings.Count(readDeployFile(t, "alerts.yml"), "- alert:"); alerts == 0 || alerts > 14 || len(linked) < alerts {
		t.Errorf("%d alerts, %d rows", alerts, len(linked))
	}
}

// scrapeUntil polls a node's metrics until a line starts with text. Polling is needed because some metrics
// have no value at first.
func scrapeUntil(t *testing.T, n *Node, text string) response {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	poll := time.NewTicker(20 * time.Millisecond)
	defer poll.Stop()
	for {
		res := doRequest(t, http.MethodGet, n.AdminURL()+"/metrics", nil, nil)
		if res.status == http.StatusOK && strings.Contains(res.body, "\n"+text) {
			return res
		}
		select {
		case <-ctx.Done():
			t.Fatalf("%d, no %s: %s", res.status, text, res.body)
		case <-poll.C:
		}
	}
}

// Hint metrics are labeled by member, and the hints for all former members share one label.
func TestGroupHintsByMember(t *testing.T) {
	now := time.Unix(1_000, 0)
	amount := func(count int, age time.Duration) hints.Usage {
		return hints.Usage{Count: count, Bytes: int64(100 * count), Oldest: now.Add(-age)}
	}
	s := repairSample{at: now, RepairStats: core.RepairStats{Hints: hints.Stats{Backlogs: []hints.Backlog{
		{Target: 2, Missed: amount(3, time.Second), Fallback: amount(1, 4*time.Second), Dropped: 7},
		{Target: 8, Missed: amount(1, time.Second)},
		{Target: 9, Fallback: amount(2, 2*time.Second), Dropped: 1},
	}}}}
	got := groupHintsByMember(s, []namedMember{{kv.NodeID(2), "n2"}, {kv.NodeID(3), "n3"}})
	want := []hintBacklog{{"n2", 4, 400, 4, 7}, {"n3", 0, 0, 0, 0}, {formerMembers, 3, 300, 2, 1}}
	if !slices.Equal(got, want) {
		t.Errorf("%+v, want %+v", got, want)
	}
}

// The metric for the age of the last anti-entropy exchange has no value if there never was one. The metric
// for the age of the oldest tombstone that awaits garbage collection is 0 if there is none.
func TestAgeMetrics(t *testing.T) {
	at := time.Unix(50, 0)
	for _, c := range []struct {
		name  string
		stats core.RepairStats
		want  float64
	}{
		{"antientropy_oldest_clean_seconds", core.RepairStats{}, unknown},
		{"antientropy_oldest_clean_seconds", core.RepairStats{AntiEntropy: antientropy.Stats{OldestClean: time.Unix(45, 0)}}, 5},
		{"reap_waiting_seconds", core.RepairStats{}, 0},
		{"reap_waiting_seconds", core.RepairStats{Reap: reap.Stats{Oldest: time.Unix(20, 0)}}, 30},
		// Clock skew can put Oldest in the future. The metric must then be 0, not negative.
		{"reap_waiting_seconds", core.RepairStats{Reap: reap.Stats{Oldest: time.Unix(60, 0)}}, 0},
	} {
		got := unknown
		repairSample{at: at, RepairStats: c.stats}.collectAll(func(_ prometheus.ValueType, name, _ string, v float64, _ ...string) {
			if name == c.name {
				got = v
			}
		})
		if got != c.want && (!math.IsNaN(got) || !math.IsNaN(c.want)) {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}
