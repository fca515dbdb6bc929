//go:build e2e

package cli

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/lab"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/admincmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// A cluster that bench starts with --own is stopped after the run.
func TestBenchOwnCluster(t *testing.T) {
	t.Setenv(roleVar, "real")
	t.Setenv("XDG_RUNTIME_DIR", shortDir(t))
	portBase := strconv.Itoa(clustertest.FreePortBase(t, 3))
	args := []string{"--own=2", "--port-base=" + portBase, "-o", "json", "--set=log-level=error"}
	for range 2 { // the second run needs the ports of the first to be free
		var got bench.Result
		r := benchRun(t, args...)
		if err := json.Unmarshal([]byte(r.out), &got); err != nil || r.code != 0 || got.Done == 0 || got.Failed()+got.Missing != 0 {
			t.Fatalf("%v: %+v", err, r)
		}
		if runtime.GOOS == "linux" && got.CPU == nil {
			t.Error("the processor time of the nodes is missing")
		}
	}
	r := benchRun(t, slices.Concat(args, []string{"--set=durability=maybe"})...)
	if r.code != base.ExitFailure || !strings.Contains(r.err, "--durability") {
		t.Errorf("nodes that do not start: %+v", r)
	}
}

// A busy process must be reported by a load against any cluster, and by the experiments, in both output formats.
func TestBenchReportsNoise(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("it needs /proc")
	}
	// The shell exits immediately, so that the loop is not a descendant of this process. The loop ends once the
	// directory is removed.
	loop := exec.CommandContext(t.Context(), "sh", "-c", `while [ -d "$0" ] && kill -0 $PPID; do :; done &`, t.TempDir())
	if err := loop.Run(); err != nil {
		t.Fatal(err)
	}
	t.Setenv(roleVar, "real")
	t.Setenv("XDG_RUNTIME_DIR", shortDir(t))
	portBase := "--port-base=" + strconv.Itoa(clustertest.FreePortBase(t, 1))
	r := starling(t, "", "bench", "memory", "--keys=50", "--settle=0s", "--warm-up=0s", "--duration=1s", portBase, "-o", "json")
	if !strings.Contains(r.err, "NOISY") || !json.Valid([]byte(r.out)) {
		t.Errorf("an experiment: %+v", r)
	}
	newFakeCluster(t, 1)
	if r := benchRun(t, "--duration=1s", "--rate=10"); !strings.Contains(r.out, "NOISY") {
		t.Errorf("a load: %+v", r)
	}
}

// Two rounds of bench compare, with Starling and the two baseline servers (an echo server and a minimal
// quorum store), must produce a complete report.
func TestBenchCompare(t *testing.T) {
	t.Setenv(roleVar, "real")
	t.Setenv("XDG_RUNTIME_DIR", shortDir(t))
	dir := t.TempDir()
	report := filepath.Join(dir, "report.json")
	r := starling(t, "", "bench", "compare", "--rounds=2", "--seconds=0.2", "--settle=100ms", "--warm-up=0s", "--keys=50", "--overwrites=0",
		"--only=echo,skeleton,starling", "--rows=reads,mix-4", "--port-base="+strconv.Itoa(clustertest.FreePortBase(t, 3)),
		"--dir="+dir, "--json="+report, "--svg="+filepath.Join(dir, "report.svg"))
	if r.code != 0 || strings.Count(r.err, "round 2 of 2") != 8 {
		t.Fatalf("%+v", r)
	}
	var got bench.Report
	text, err := os.ReadFile(report)
	if err == nil {
		err = json.Unmarshal(text, &got)
	}
	if err != nil || len(got.Rows) != 2 || len(got.Rows[1].Cells) != 5 {
		t.Fatalf("%v: %+v", err, got)
	}
	for _, row := range got.Rows {
		for _, c := range row.Cells {
			if c.Rounds != 2 || c.Throughput == 0 || c.Failed+c.Missing != 0 || c.OfSkeleton == 0 {
				t.Errorf("%s: %+v", row.Name, c)
			}
		}
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) != 2 {
		t.Errorf("left behind: %v, %v", left, err)
	}
}

// With authentication on, the client needs a valid token after each start of the cluster.
func TestBenchCompareWithTLS(t *testing.T) {
	t.Setenv(roleVar, "real")
	t.Setenv("XDG_RUNTIME_DIR", shortDir(t))
	r := starling(t, "", "bench", "compare", "--rounds=1", "--seconds=0.2", "--settle=0s", "--warm-up=0s", "--keys=50", "--overwrites=1",
		"--only=starling", "--rows=mix-4", "--tls", "--nodes=4", "--put=context", "-o", "json",
		"--dir="+t.TempDir(), "--port-base="+strconv.Itoa(clustertest.FreePortBase(t, 4)))
	var got bench.Report
	if err := json.Unmarshal([]byte(r.out), &got); err != nil || r.code != 0 || len(got.Rows[0].Cells) != 2 {
		t.Fatalf("%v: %+v", err, r)
	}
	for _, c := range got.Rows[0].Cells {
		if c.Throughput == 0 || c.Failed+c.Missing != 0 {
			t.Errorf("%+v", c)
		}
	}
}

// A load program gets HTTPS endpoints that require its token, and a failure in the program fails the command.
func TestBenchClients(t *testing.T) {
	if _, err := exec.LookPath("curl"); err != nil || runtime.GOOS != "linux" {
		t.Skip("it needs curl and /proc")
	}
	t.Setenv(roleVar, "real")
	t.Setenv("XDG_RUNTIME_DIR", shortDir(t))
	programs := t.TempDir()
	for name, script := range map[string]string{
		"python": `get() { curl -s --noproxy '*' -o /dev/null -w '%{http_code}' --cacert "$STARLING_CA" "$@"; }
			url="https://${2#https://}/v1/kv/bench/k"
			statuses="$# $(get "$url") $(get -H "Authorization: Bearer $STARLING_TOKEN" "$url")"
			[ "$statuses" = "5 401 404" ] || { echo "$statuses" >&2; exit 1; }
			while read -r job; do echo '{"done": 10, "rate": 5, "cpu": 2, "error": ""}'; done`,
		"asyncio": `while read -r job; do echo '{"done": 1, "error": "a wrong value"}'; done`,
	} {
		if err := os.WriteFile(filepath.Join(programs, name), []byte("#!/bin/sh\n"+script), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	measure := func(args ...string) result {
		return starling(t, "", append([]string{
			"bench", "clients", programs, "--stores=starling", "-o", "json",
			"--dir=" + t.TempDir(), "--port-base=" + strconv.Itoa(clustertest.FreePortBase(t, 4)),
		}, args...)...)
	}
	var got lab.ClientsReport
	r := measure("--clients=python", "--tls", "--nodes=4")
	if err := json.Unmarshal([]byte(r.out), &got); err != nil || r.code != 0 || len(got.Rows) != 3 {
		t.Fatalf("%v: %+v", err, r)
	}
	if row := got.Rows[2]; row.Operation != "overwrite" || row.Callers != 1 || row.Rate != 5 || row.ClientCPU != 200_000 {
		t.Errorf("%+v", row)
	}
	if r := measure("--clients=asyncio"); r.code != base.ExitFailure || !strings.Contains(r.err, "a wrong value") {
		t.Errorf("a failed call: %+v", r)
	}
}

// benchTrial runs a very short benchmark that starts its own cluster, and decodes its JSON output into
// report.
func benchTrial(t *testing.T, report any, args ...string) {
	t.Helper()
	if runtime.GOOS != "linux" {
		t.Skip("it needs addresses of loopback beside 127.0.0.1, and /proc")
	}
	t.Setenv(roleVar, "real")
	t.Setenv("XDG_RUNTIME_DIR", shortDir(t))
	quick := []string{
		"--keys=50", "--connections=4", "--warm-up=0s", "--duration=300ms", "-o", "json", "--set=durability=async",
		"--dir=" + t.TempDir(), "--port-base=" + strconv.Itoa(clustertest.FreePortBase(t, 3)),
	}
	r := starling(t, "", slices.Concat([]string{"bench"}, args, quick)...)
	if err := json.Unmarshal([]byte(r.out), report); err != nil || r.code != 0 {
		t.Fatalf("%v: %+v", err, r)
	}
}

func TestBenchGray(t *testing.T) {
	var got lab.GrayReport
	benchTrial(t, &got, "gray", "--onset=300ms")
	if got.Peak.Throughput == 0 || got.Healthy.Reads.P50 == 0 || got.Healthy.PeerCalls == 0 || len(got.Faults) != 3 {
		t.Fatalf("%+v", got)
	}
	for _, f := range got.Faults {
		if f.During.Reads.P50 == 0 || f.During.Writes.P50 == 0 || f.ReadsP99 == 0 || f.During.Counts.Failed() != 0 {
			t.Errorf("%+v", f)
		}
	}
}

// compareGray runs a short bench gray compare, and checks that it leaves nothing behind.
func compareGray(t *testing.T, args ...string) (report lab.GrayComparison) {
	t.Helper()
	t.Setenv(roleVar, "real")
	t.Setenv("XDG_RUNTIME_DIR", shortDir(t))
	dir := t.TempDir()
	r := starling(t, "", slices.Concat([]string{
		"bench", "gray", "compare", "--keys=20", "--rate=50", "--warm-up=0s", "--duration=1s", "--stall=500ms", "-o", "json",
		"--dir=" + dir, "--svg=" + filepath.Join(dir, "gray.svg"), "--port-base=" + strconv.Itoa(clustertest.FreePortBase(t, 5)),
	}, args)...)
	if err := json.Unmarshal([]byte(r.out), &report); err != nil || r.code != 0 {
		t.Fatalf("%v: %+v", err, r)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) != 1 {
		t.Errorf("want only the charts, found %v, %v", left, err)
	}
	return report
}

// Without its tools, the comparison says what is missing, and measures the rest.
func TestBenchGrayCompareWithoutTools(t *testing.T) {
	t.Setenv("PATH", "")
	got := compareGray(t, "--stores=starling,etcd", "--faults=disk,kill")
	if len(got.Runs) != 1 || len(got.Skipped) != 2 || !strings.Contains(got.Skipped[0], "apt-get install etcd-server") {
		t.Fatalf("%+v", got)
	}
	if run := got.Runs[0]; run.Fault != "kill" || run.Writes.Requests == run.Writes.Failed || run.Calls.Total == 0 {
		t.Errorf("%+v", run)
	}
}

// A client that is given all nodes must fail over, in both stores.
func TestBenchGrayCompareWithAllNodes(t *testing.T) {
	got := compareGray(t, "--stores=starling-all,etcd-all", "--faults=kill")
	if len(got.Skipped) > 0 {
		t.Skip(got.Skipped)
	}
	if len(got.Runs) != 3 {
		t.Fatalf("%+v", got)
	}
	for _, run := range got.Runs {
		// etcd's client repeats reads, but not writes.
		if run.Reads.Requests == 0 || run.Reads.Failed > 0 || (run.Store == "starling-all" && run.Writes.Failed > 0) {
			t.Errorf("%+v", run)
		}
	}
}

// A write to etcd cannot succeed while its leader is paused, so the first writes must take almost the whole pause.
func TestBenchGrayComparePausesLeader(t *testing.T) {
	got := compareGray(t, "--stores=client,etcd", "--faults=pause,disk")
	if len(got.Skipped) > 0 {
		t.Skip(got.Skipped)
	}
	if len(got.Runs) != 6 || got.Runs[1].Role != "leader" || got.Runs[1].OverStall < 0.5 {
		t.Fatalf("%+v", got)
	}
	for _, run := range got.Runs {
		if run.Reads.Requests == run.Reads.Failed || run.Writes.Requests == run.Writes.Failed || run.Missing > 0 {
			t.Errorf("%+v", run)
		}
	}
}

func TestBenchOverload(t *testing.T) {
	var got lab.OverloadReport
	benchTrial(t, &got, "overload", "--flood-connections=100", "--aftermath=300ms")
	o := got.Overload
	if got.Peak.Throughput == 0 || got.Normal.Throughput == 0 || o.Throughput == 0 || got.Aftermath.Throughput == 0 ||
		got.Offered < 9*got.Peak.Throughput || got.Sent < o.Throughput || o.Counts.GivenUp == 0 {
		t.Errorf("%+v", got)
	}
}

func TestBenchNeighbors(t *testing.T) {
	var got lab.NeighborsReport
	benchTrial(t, &got, "neighbors", "--flood-connections=100", "--watches=450", "--set=max-connections=400")
	if got.Watches.Throughput == 0 || got.Flood.Counts.Failed()+got.SlowReads.Counts.Failed()+got.Watches.Counts.Failed() != 0 {
		t.Errorf("%+v", got)
	}
}

func TestBenchReturn(t *testing.T) {
	var got lab.ReturnReport
	benchTrial(t, &got, "return", "--missed=200", "--meanwhile=1s")
	if got.Missed != 200 || got.Converged == 0 || got.Return.Counts.Failed() != 0 || got.After.Throughput == 0 || got.OverP99 == 0 {
		t.Errorf("%+v", got)
	}
	var r admincmd.ReplicaReport
	if err := json.Unmarshal(got.Replicas, &r); err != nil || r.Keys != 250 || r.Divergent+r.Missing != 0 {
		t.Errorf("%v: %+v", err, r)
	}
}

func TestBenchReturnAfterWipe(t *testing.T) {
	var got lab.ReturnReport
	benchTrial(t, &got, "return", "--wipe", "--meanwhile=1s")
	var r admincmd.ReplicaReport
	if err := json.Unmarshal(got.Replicas, &r); err != nil || r.Keys != 50 || r.Missing != 0 || got.Converged == 0 || got.OverP99 == 0 {
		t.Errorf("%v: %+v, %+v", err, r, got)
	}
}

func TestBenchMemory(t *testing.T) {
	var got lab.MemoryReport
	benchTrial(t, &got, "memory", "--settle=100ms")
	if len(got.Looks) < 4 || got.Looks[0].Keys != 0 || got.Met {
		t.Fatalf("%+v", got)
	}
	for _, l := range got.Looks {
		if l.Resident.Anon == 0 || l.Live == 0 || l.Most < l.Resident.Anon {
			t.Errorf("%+v", l)
		}
	}
}

// Clients that send requests directly to a replica must cause fewer calls between nodes, because their writes
// need no forwarding.
func TestBenchGrowth(t *testing.T) {
	var got lab.GrowthReport
	benchTrial(t, &got, "growth", "--key-counts=50,100", "--clusters=3,5", "--rounds=2", "--idle=100ms")
	if len(got.Rows) != 6 || got.Rows[0].Keys != 50 || got.Rows[1].Keys != 100 || got.Rows[5].Nodes != 5 {
		t.Fatalf("%+v", got)
	}
	for _, r := range got.Rows {
		if r.Throughput == 0 || r.CPU == 0 || r.Growth == 0 || len(r.Rounds) != 2 || r.Rounds[1].Counts.Failed()+r.Rounds[1].Counts.Missing != 0 {
			t.Errorf("%+v", r)
		}
	}
	if plain, routed := got.Rows[4].Calls, got.Rows[5].Calls; routed >= plain {
		t.Errorf("%.2f calls for a routed request, %.2f for any", routed, plain)
	}
}

func TestBenchTypes(t *testing.T) {
	var got lab.TypesReport
	benchTrial(t, &got, "types", "--rounds=2")
	if len(got.Rows) != 8 {
		t.Fatalf("%+v", got)
	}
	for _, r := range got.Rows {
		if r.CPU == 0 || r.Throughput == 0 || r.Than != "" && r.Over == 0 || r.Rounds[1].Counts.Failed()+r.Rounds[1].Counts.Missing != 0 {
			t.Errorf("%+v", r)
		}
	}
}

func TestBenchChange(t *testing.T) {
	var got lab.ChangeReport
	benchTrial(t, &got, "change")
	if got.Join.Moved == 0 {
		t.Error("no record moved")
	}
	for _, c := range []lab.ChangePart{got.Join, got.Killed} {
		if c.Seconds == 0 || c.OverP99 == 0 || c.Failed != 0 {
			t.Errorf("%+v", c)
		}
	}
}

func TestBenchWhatIf(t *testing.T) {
	var got lab.WhatIfReport
	benchTrial(t, &got, "whatif")
	if len(got.Rows) != 3 || got.Rows[2].Missed != 0 {
		t.Errorf("%+v", got)
	}
}
