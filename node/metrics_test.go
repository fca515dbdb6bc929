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
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/docstest"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
)

var update = flag.Bool("update", false, "regenerate the metric reference in docs/reference/metrics.md")

// The reference lists every metric of a running node, and the dashboard and the alerts use only those. Operators depend on
// the names and labels, so the page must only gain rows.
func TestMetricReference(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	if err := nodes[0].Backups().RecordBackup(schema.BackupInfo{Time: time.Now(), Point: new(time.Now())}); err != nil {
		t.Fatal(err)
	}
	setQuota(t, nodes[0], "b", `{"quota": "1GB"}`)
	if _, err := nodes[0].StoreLink(t.Context(), "linked", bucket.Link{ID: 1, Peer: "west", State: bucket.LinkActive}, "", ""); err != nil {
		t.Fatal(err)
	}
	for range whatif.SampleInterval { // enough requests that at least one read and one write are sampled, along with peer latency
		doRequest(t, http.MethodGet, nodes[0].ClientURL()+"/v1/kv/b/k", nil, nil)
		doRequest(t, http.MethodDelete, nodes[0].ClientURL()+"/v1/kv/b/k?overwrite=true&sync=false", nil, nil)
	}
	scrapeUntil(t, nodes[0], "starling_whatif_missed_ratio{")
	scrapeUntil(t, nodes[0], "starling_whatif_write_p99_seconds{")
	scrapeUntil(t, nodes[0], "starling_coordinator_peer_p98_seconds{peer=\"n")
	res := scrapeUntil(t, nodes[0], "starling_antientropy_oldest_clean_seconds ")
	docstest.Check(t, "../docs/reference/metrics.md", formatMetricReference(t, nodes[0]), *update)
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

// metricSections are the sections of the metric reference. A metric belongs to the section with the longest prefix of its name.
var metricSections = []struct{ title, prefixes, notes string }{
	{
		"Cluster health", "build_ member_ copies_ partitions_ data_lost_ clock_ backup_ standby_",
		"See also [When every replica is lost](../recovery.md#when-every-replica-is-lost).",
	},
	{"HTTP requests", "http_", "The label `code` is the HTTP status, and `route` is the start of the path, such as `/kv/`."},
	{
		"Redis clients", "redis_",
		"These metrics exist only if the Redis port is enabled. Changes of home are counted in\n" +
			"[`starling_coordinator_home_terms_total`](#request-coordination).",
	},
	{
		"Request coordination", "coordinator_ session_",
		"The number of [home](../buckets.md#linearizable-buckets-homes) terms should not keep growing while all nodes are up.",
	},
	{"Trace export", "traces_", "These stay at 0 unless the node [exports traces](../monitoring.md#export-to-opentelemetry)."},
	{"Background jobs and the log", "background_ log_", "See [Process supervision and logs](../operating.md#process-supervision-and-logs)."},
	{"Storage", "store_", ""},
	{"Links", "link_", "These metrics exist only for buckets that are [linked](../links.md) to another cluster."},
	{"Quotas", "bucket_", "These metrics exist only for buckets that have a [quota](../buckets.md#quotas)."},
	{
		"Disk corruption", "scrub_ store_corrupt_ store_lost_ store_mended_ antientropy_doubted_",
		"If any metric here reports damaged or lost data, check the disk.",
	},
	{
		"Recovery after data loss", "standing_ quarantine_ replica_",
		"A node whose disk was wiped or rolled back [catches up](../recovery.md) from the other replicas. The number of partitions that it\n" +
			"still has to copy should fall steadily. If `starling_standing_registered` stays at 0, see\n" +
			"[Confirm a restarted node](../runbook.md#confirm-a-restarted-node). If records are in quarantine, run `starling quarantine`.",
	},
	{
		"Hinted handoff", "hints_",
		"A hint records that a replica, the *target*, has missed a write. Hints include the [sloppy quorum](../concepts.md#sloppy-quorums)\n" +
			"writes that this node stores on the target's behalf. All nodes that have left the cluster share the label\n" +
			"`target=\"(former members)\"`.",
	},
	{"Read repair", "readrepair_", "The number of dropped keys should not keep growing."},
	{
		"Anti-entropy", "antientropy_ strain_ repairs_",
		"Investigate if differing keys keep being found while none are repaired, or if `starling_antientropy_oldest_clean_seconds`\n" +
			"reaches several times the `exchange-every` interval. If `starling_repairs_yielding` stays at 1, repairs fall behind.",
	},
	{
		"Tombstone garbage collection", "reap_",
		"A tombstone is overdue only after its bucket's `reap_after`, so `starling_reap_waiting_seconds` is either 0 or at least that long.\n" +
			"Investigate if it is much higher, or if garbage collection is blocked for hours.",
	},
	{
		"Rebalancing", "change_ surplus_",
		"If a rebalancing makes no progress, run `starling cluster` for advice. The number of surplus records should fall after a\n" +
			"rebalancing. They delay the garbage collection of their keys.",
	},
	{"Traffic between nodes", "transport_ gossip_", ""},
	{
		"Certificates and tokens", "certificate_ access_",
		"Replace the [access tokens](../security.md#authentication) that are in use before they expire.",
	},
	{
		"Estimates for other quorum sizes", "whatif_",
		"These metrics [estimate](../stale-reads.md#estimating-stale-reads) how this node's requests of the last hour would have performed\n" +
			"with a read quorum of `r`, or a write quorum of `w`, out of `n` replicas. Check them before you change a quorum size. With few\n" +
			"samples, the estimates are rough.",
	},
}

// findMetricSection returns the index in metricSections for a metric.
func findMetricSection(t *testing.T, name string) int {
	t.Helper()
	best, longest := 0, 0
	for i, section := range metricSections {
		for prefix := range strings.FieldsSeq(section.prefixes) {
			if strings.HasPrefix(name, "starling_"+prefix) && len(prefix) > longest {
				best, longest = i, len(prefix)
			}
		}
	}
	if longest == 0 {
		t.Errorf("%s belongs to none of the metricSections", name)
	}
	return best
}

// formatMetricReference returns the tables of all metrics that n exports, without the standard ones of Go and the process,
// which depend on the platform. It fails the test if the code declares a metric that n does not export at the moment.
func formatMetricReference(t *testing.T, n *Node) string {
	t.Helper()
	families, err := n.registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	rows := map[string][]string{}
	addRow := func(name, kind, help string, labels []string) {
		series := name
		if len(labels) > 0 {
			series += "{" + strings.Join(labels, ",") + "}"
		}
		// The page gives no types, because the names imply them.
		if (kind == "COUNTER") != strings.HasSuffix(name, "_total") {
			t.Errorf("%s is a %s: the name of a counter, and of no other metric, must end in _total", name, kind)
		}
		series = docstest.Code(series)
		if kind != "COUNTER" && kind != "GAUGE" {
			series += " (" + strings.ToLower(kind) + ")"
		}
		rows[name] = []string{series, docstest.Prose(help)}
	}
	for _, family := range families {
		var labels []string
		for _, label := range family.GetMetric()[0].GetLabel() {
			labels = append(labels, label.GetName())
		}
		if strings.HasPrefix(family.GetName(), "starling_") {
			addRow(family.GetName(), family.GetType().String(), family.GetHelp(), labels)
		}
	}
	// Some metrics exist only during a rebalancing.
	collectRebalancing(func(kind prometheus.ValueType, name, help string, _ float64, pairs ...string) {
		labels, _ := splitLabels(pairs)
		addRow("starling_"+name, kind.ToDTO().String(), help, labels)
	}, &schema.Change{Waits: []schema.Wait{{Node: "n2"}}})
	for _, name := range listDeclaredMetrics(t, n) {
		if rows[name] == nil {
			t.Errorf("the reference would lack %s: make this test produce a value for it", name)
		}
	}
	tables := make([][][]string, len(metricSections))
	for _, name := range slices.Sorted(maps.Keys(rows)) {
		i := findMetricSection(t, name)
		tables[i] = append(tables[i], rows[name])
	}
	var page strings.Builder
	for i, section := range metricSections {
		page.WriteString(strings.TrimSpace("### "+section.title+"\n\n"+section.notes) + "\n\n")
		page.WriteString(docstest.Table([]string{"Metric", "Meaning"}, tables[i]))
	}
	return page.String()
}

// listDeclaredMetrics returns the names of the metrics that the registry describes, and of those in metrics.go, whose collector
// describes none. The list includes metrics that have no value yet.
func listDeclaredMetrics(t *testing.T, n *Node) []string {
	t.Helper()
	source, err := os.ReadFile("metrics.go")
	if err != nil {
		t.Fatal(err)
	}
	var names []string
	for _, match := range regexp.MustCompile(`\.add(?:Counter|Gauge|Flag)\("(\w+)"`).FindAllStringSubmatch(string(source), -1) {
		names = append(names, "starling_"+match[1])
	}
	descriptions := make(chan *prometheus.Desc)
	go func() {
		defer close(descriptions)
		n.registry.Describe(descriptions)
	}()
	for d := range descriptions {
		names = append(names, regexp.MustCompile(`starling_\w+`).FindAllString(d.String(), 1)...)
	}
	return names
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
	if alerts := strings.Count(readDeployFile(t, "alerts.yml"), "- alert:"); alerts == 0 || alerts > 19 || len(linked) < alerts {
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

func TestMembersWithOneNameCanBeScraped(t *testing.T) {
	registry := prometheus.NewRegistry()
	registry.MustRegister(prometheus.CollectorFunc(func(out chan<- prometheus.Metric) {
		collectRebalancing(newEmitter(out), &schema.Change{Waits: []schema.Wait{{Node: "n3"}, {Node: "n3"}, {Node: "n1"}}})
	}))
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	waits := 0
	for _, family := range families {
		if family.GetName() == "starling_change_waits" {
			waits = len(family.GetMetric())
		}
	}
	if waits != 2 {
		t.Errorf("the rebalancing waits for %d members, want 2", waits)
	}
}
