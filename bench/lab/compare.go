package lab

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/peers"
	"github.com/starling-kv/starling/bench/skeleton"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/node"
)

// Compare is the command that measures Starling against two reference servers and other stores.
type Compare struct {
	CompareFlags
	StarlingFlags
	CassandraFlags

	//nolint:lll // a tag cannot be split
	Put string `default:"default" enum:"default,overwrite,context" help:"How Starling's client writes: default (no options), overwrite, or context (with the key's latest context)."`
}

// CompareFlags holds the flags that [Compare] and [TLS] share.
type CompareFlags struct {
	Rounds      int           `default:"5" help:"Number of rounds. Each starts, measures and stops every system."`
	Seconds     float64       `default:"5" help:"Measured seconds for each row in each round."`
	Settle      time.Duration `default:"30s" help:"Unmeasured load after each start, to fill the caches."`
	WarmUp      time.Duration `default:"2s" help:"Unmeasured load before each row."`
	Connections int           `default:"64" help:"Number of concurrent callers, except for the rows mix-16 and mix-4."`
	Keys        int64         `default:"1000000" help:"Number of keys with 100-byte values."`
	LargeKeys   int64         `default:"100000" help:"Number of keys with 1 KiB values."`
	KeySize     int           `default:"16" help:"Key size in bytes."`
	Overwrites  int           `default:"2" help:"How many times the preload overwrites each key."`
	Seed        uint64        `default:"1" help:"Random seed for keys and operations."`

	Only     []string `placeholder:"SYSTEM" help:"Measure only these systems, such as skeleton,starling,'etcd no fsync'."`
	Rows     []string `placeholder:"ROW" help:"Run only these workloads: reads, writes, mix, mix-1k, mix-16, mix-4."`
	PortBase int      `default:"18700" placeholder:"PORT" help:"The systems use the 530 ports above this one."`

	Dir  string `type:"path" placeholder:"DIR" help:"Directory for the data, which is removed at the end. Default: a temporary directory."`
	JSON string `type:"path" placeholder:"FILE" help:"Also write the report as JSON to this file, after each round."`
	SVG  string `type:"path" placeholder:"FILE" help:"Write charts to this SVG file, after each round."`

	SummarySVG string `type:"path" placeholder:"FILE" help:"Also write one chart of Starling, Cassandra and etcd with synced writes."`
}

// Help returns the command's detailed help.
func (*Compare) Help() string {
	return `Runs one system at a time on this machine's loopback interface, sharing the CPUs
with the load generator. Each system has one data set per value size, which is
filled once and kept between rounds. After each start, the system is loaded for
--settle before it is measured. A system that fails is skipped from then on.

Every store is used through its usual Go client, which all callers share.
--put, --nodes and --tls apply only to Starling.

Two reference servers show upper bounds: the echo server for the HTTP library,
and the skeleton for a three-node quorum store without any guarantees. Stores
that are not installed are skipped. To install them on Debian:
apt-get install etcd-server redis-server nats-server

Cassandra is started only once, warmed up until its rate is steady, and suspended
while other systems run. The system "cassandra" uses the batch commit log, and
"cassandra periodic" the periodic one.

Examples:
  starling bench compare --json compare.json --svg compare.svg
  starling bench compare --only skeleton,starling --rows mix --rounds 1 --keys 100000
  starling bench compare --only starling,etcd --connections 256 --put overwrite --tls --nodes 9`
}

// Validate checks the flags after they are parsed.
func (c *Compare) Validate() error {
	if len(c.Only) > 0 && !slices.Contains(c.Only, bench.Starling) && (c.Put != putDefault || !c.isDefault()) {
		return errors.New("--put, --nodes and --tls apply only to Starling: include it in --only")
	}
	return cmp.Or(c.CompareFlags.Validate(), c.StarlingFlags.Validate(), c.CassandraFlags.Validate())
}

// Validate checks the flags after they are parsed.
func (c *CompareFlags) Validate() error {
	if c.Rounds < 1 || c.Seconds <= 0 || c.Keys < 1 || c.LargeKeys < 1 || c.Connections < 1 {
		return errors.New("--rounds, --seconds, --connections, --keys and --large-keys must be positive")
	}
	if c.Settle < 0 || c.WarmUp < 0 || c.Overwrites < 0 {
		return errors.New("--settle, --warm-up and --overwrites must not be less than 0")
	}
	return nil
}

// Measure runs the comparison.
func (c *Compare) Measure(ctx context.Context, p *Program) (Outcome, error) {
	cassandra, err := c.findCassandra(ctx)
	if err != nil {
		return Outcome{}, err
	}
	return c.runComparison(ctx, p, func(dir, memory string) []bench.System {
		starling := c.newSystem(p, c.PortBase, dir, c.Put)
		return append(p.allSystems(ctx, starling, c.PortBase, dir, memory), c.listCassandraSystems(cassandra, c.PortBase, dir)...)
	})
}

// runComparison measures the given systems. It passes them a temporary directory on disk and one in memory.
func (c *CompareFlags) runComparison(
	ctx context.Context, p *Program, systems func(dir, memory string) []bench.System,
) (out Outcome, err error) {
	dir, err := os.MkdirTemp(c.Dir, "starling-bench-")
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	memory, err := makeMemoryDir()
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(memory)) }()
	chosen, err := selectByName(systems(dir, memory), func(s bench.System) string { return s.Name }, c.Only, "--only")
	if err != nil {
		return out, err
	}
	rows, err := selectByName(bench.Rows(c.Connections), func(r bench.Row) string { return r.Name }, c.Rows, "--rows")
	if err != nil {
		return out, err
	}
	for _, s := range chosen {
		p.Logf("%s", describeSystem(s.Name, s.Version, s.Setting, s.Missing))
	}
	report, err := bench.Compare(ctx, bench.Comparison{
		Systems: chosen, Rows: rows, Rounds: c.Rounds, Keys: c.Keys, LargeKeys: c.LargeKeys, KeySize: c.KeySize,
		Overwrites: c.Overwrites, Settle: c.Settle, WarmUp: c.WarmUp, Duration: toDuration(c.Seconds), Seed: c.Seed,
		Log: func(text string) { p.Logf("%s", text) }, Preload: p.Fill, Save: c.saveReport,
	})
	return Outcome{report, comparisonTable(report)}, err
}

// sharedMemory is an in-memory file system on most Linux machines.
const sharedMemory = "/dev/shm"

// makeMemoryDir creates a temporary directory in /dev/shm. It returns "" if there is no /dev/shm.
func makeMemoryDir() (string, error) {
	if _, err := os.Stat(sharedMemory); err != nil {
		return "", nil //nolint:nilerr // the system that needs it is skipped
	}
	return os.MkdirTemp(sharedMemory, "starling-bench-")
}

// selectByName filters a slice by name, and keeps the elements whose names appear in listed. If listed is
// empty, it keeps every element. An unknown name is a usage error.
func selectByName[T any](all []T, name func(T) string, listed []string, flag string) ([]T, error) {
	names := make([]string, len(all))
	for i, one := range all {
		names[i] = name(one)
	}
	for _, l := range listed {
		if !slices.Contains(names, l) {
			return nil, usageErrorf("%s %q: use some of %s", flag, l, strings.Join(names, ", "))
		}
	}
	return slices.DeleteFunc(all, func(one T) bool { return len(listed) > 0 && !slices.Contains(listed, name(one)) }), nil
}

// saveReport writes the report to the files that --json, --svg and --summary-svg name.
func (c *CompareFlags) saveReport(r *bench.Report) error {
	return errors.Join(writeJSON(c.JSON, r), writeComparisonCharts(r, c.SVG, c.SummarySVG))
}

func writeJSON(path string, report any) error {
	b, err := json.MarshalIndent(report, "", "  ")
	return errors.Join(err, WriteFile(path, append(b, '\n')))
}

// WriteFile writes a world-readable result file. It does nothing if path is empty.
func WriteFile(path string, b []byte) error {
	if path == "" {
		return nil
	}
	return os.WriteFile(path, b, 0o644) //nolint:gosec // results are not secret
}

func describeSystem(name, version, setting, missing string) string {
	if missing != "" {
		return fmt.Sprintf("%s: SKIPPED: %s", name, missing)
	}
	return fmt.Sprintf("%s: %s; version %s", name, setting, version)
}

func comparisonTable(r *bench.Report) (t Table) {
	c := r.Config
	t.addLinef("medians of %d rounds of %gs, beginning %gs after each start; %s keys of %d bytes, each overwritten %d times "+
		"(%s with 1 KiB values); %d cores, Linux %s, %s",
		c.Rounds, c.Seconds, c.Settle, formatCount(c.Keys), c.KeySize, c.Overwrites, formatCount(c.LargeKeys), c.Cores, c.Kernel, c.Go)
	for _, s := range r.Systems {
		t.addLinef("%s", describeSystem(s.Name, s.Version, s.Setting, s.Missing))
		if s.WarmUp != nil {
			t.addLinef("%s: %v", s.Name, s.WarmUp)
		}
	}
	t.addLinef("CPU is the CPU seconds of all servers per 100,000 requests, and CLIENT those of the load generator;")
	t.addLinef("OTHERS is the cores used by other processes; FAILED counts failed requests, and reads that found no value.")
	t.addRow("ROW", "SYSTEM", "PER SECOND", "FROM", "TO", "P50 ms", "P99", "P99.9", "CPU", "CLIENT",
		"/SKELETON", "STARLING/IT", "OTHERS", "FAILED")
	known := func(v float64) string {
		if v == 0 {
			return "-"
		}
		return formatFloat(v)
	}
	for _, row := range r.Rows {
		for _, c := range row.Cells {
			t.addRow(row.Name, c.Variant, formatCount(c.Throughput), formatCount(c.Slowest), formatCount(c.Fastest), known(c.P50),
				known(c.P99), known(c.P999),
				known(c.Per100k), known(c.Client), known(c.OfSkeleton), known(c.StarlingOver), known(c.Others), c.Failed+c.Missing)
		}
	}
	return t
}

// peerPorts is added to the benchmark's base port to get the first port for etcd, Redis and NATS.
const peerPorts = 500

// allSystems returns all systems except Cassandra, in the order of measurement. They use the ports from base
// upward. The argument memory is a directory on an in-memory file system, or empty if there is none.
func (p *Program) allSystems(ctx context.Context, starling bench.System, base int, dir, memory string) []bench.System {
	at := func(name string) peers.Location {
		return peers.Location{Dir: filepath.Join(dir, name), Port: base + peerPorts}
	}
	one, three := devcluster.Plan{Nodes: 1, PortBase: base}, devcluster.Plan{Nodes: 3, PortBase: base}
	echo := p.builtinSystem(bench.Echo, dir, one, echoNode, "one process, HTTP, no storage: the limit of the HTTP library")
	echo.Variants = []bench.Variant{{Name: bench.Echo}}
	return []bench.System{
		echo,
		p.builtinSystem(bench.Skeleton, dir, three, skeletonNode(three),
			"3 processes, HTTP, frames, badger with one write per replica and put and no read, w=2, r=2, last write wins"),
		starling,
		peers.Etcd(ctx, at("etcd"), false, ""),
		peers.Etcd(ctx, at("etcd-no-fsync"), true, memory),
		peers.Redis(ctx, at("redis"), "everysec"),
		peers.Redis(ctx, at("redis-always"), "always"),
		peers.NATS(ctx, at("nats"), false),
		peers.NATS(ctx, at("nats-always"), true),
	}
}

// exitWithParent is the flag that makes a server exit with the process that started it.
const exitWithParent = "--exit-with-stdin"

// skeletonNode returns the command lines for the nodes of the skeleton, the minimal reference store.
func skeletonNode(plan devcluster.Plan) Args {
	return func(h devcluster.Workspace, n devcluster.Node) []string {
		args := []string{
			"bench", bench.Skeleton, exitWithParent, "--name=" + n.Name, "--dir=" + h.Data(n.Name),
			"--listen=" + n.Listen, "--admin=" + n.Admin, "--peer=" + n.Peer,
		}
		for _, other := range plan.AllNodes() {
			if other.Name != n.Name {
				args = append(args, "--others="+other.Peer)
			}
		}
		return args
	}
}

// echoNode returns the command line of the echo server.
func echoNode(_ devcluster.Workspace, n devcluster.Node) []string {
	return []string{"bench", bench.Echo, exitWithParent, "--listen=" + n.Listen, "--admin=" + n.Admin}
}

// builtinSystem returns a system whose servers are run by this binary, and get their load without a client library. It has one
// variant with synced writes and one without.
func (p *Program) builtinSystem(name, dir string, plan devcluster.Plan, args Args, setting string) bench.System {
	return bench.System{
		Name: name, Version: buildRevision(), Setting: setting, Tokens: name == bench.Starling,
		Variants: listSyncVariants(name),
		Start: func(ctx context.Context, store string) (bench.Instance, error) {
			home := filepath.Join(dir, name, store)
			c, err := p.Start(ctx, plan, home, args)
			return instance{Cluster: c}, err
		},
	}
}

// listSyncVariants returns the variants of a system in which each write chooses whether it is synced.
func listSyncVariants(name string) []bench.Variant {
	return []bench.Variant{{Name: bench.VariantName(name, false)}, {Name: bench.VariantName(name, true), Sync: true, WritesOnly: true}}
}

// instance is a running cluster of Starling or of a reference server. It implements [bench.Instance].
type instance struct {
	*Cluster

	roots *x509.CertPool // set only if clients use HTTPS
}

// Endpoints returns the client URLs of the nodes, with the scheme that clients use.
func (i instance) Endpoints() []string {
	all := i.Cluster.Endpoints()
	if i.roots != nil {
		for n, endpoint := range all {
			all[n] = strings.Replace(endpoint, "http://", "https://", 1)
		}
	}
	return all
}

// Dial returns connections whose query parameter selects synced or unsynced writes, as v requires. Writes
// that fill the store before a measurement are never synced.
func (i instance) Dial(v bench.Variant, preload bool) bench.Dial {
	link := bench.HTTP{
		Endpoints: i.Endpoints(), Roots: i.roots, Bucket: skeleton.Bucket, Timeout: Timeout,
		Query: url.Values{"n": {"3"}, "r": {"2"}, "w": {"2"}}, WriteQuery: url.Values{"sync": {strconv.FormatBool(v.Sync && !preload)}},
	}
	if preload {
		link.WriteQuery = Overwriting()
	}
	return link.Dial
}

// TLS is the command that measures the cost of TLS.
type TLS struct{ CompareFlags }

// Help returns the command's detailed help.
func (*TLS) Help() string {
	return `Compares two clusters in turn: one named starling, in which clients and nodes use
TLS, and one without TLS. STARLING/IT is the fraction of the throughput that
remains with TLS. The default for --rows is mix.

Example:
  starling bench tls --rounds 3 --settle 5s --keys 100000`
}

// Measure runs the comparison.
func (c *TLS) Measure(ctx context.Context, p *Program) (Outcome, error) {
	if len(c.Rows) == 0 {
		c.Rows = []string{mixWorkload}
	}
	return c.runComparison(ctx, p, func(dir, _ string) []bench.System {
		three := devcluster.Plan{Nodes: 3, PortBase: c.PortBase}
		settings := new(Setup).nodeSettings()
		secured := p.builtinSystem(bench.Starling, dir, three, p.Serve(three, settings), "3 nodes, n=3, w=2, r=2, TLS everywhere")
		start := secured.Start
		secured.Start = func(ctx context.Context, store string) (bench.Instance, error) {
			i, err := start(ctx, store)
			own, ok := i.(instance)
			if err != nil || !ok {
				return i, err
			}
			if _, own.roots, err = readTrust(filepath.Join(dir, bench.Starling, store)); err != nil {
				return nil, errors.Join(err, own.Stop())
			}
			return own, nil
		}
		unprotected := new(Setup).nodeSettings()
		unprotected["plain-peers"] = yes
		plain := p.builtinSystem("without TLS", dir, three, p.Serve(three, unprotected), "3 nodes, n=3, w=2, r=2, no TLS")
		plain.Tokens = true
		return []bench.System{plain, secured}
	})
}

func thisMachine() bench.Machine { return bench.ThisMachine(buildRevision()) }

// buildRevision returns the commit from which this binary was built, or else its version.
func buildRevision() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return node.Version()
	}
	revision, changed := "", ""
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			revision = s.Value[:min(12, len(s.Value))]
		case s.Key == "vcs.modified" && s.Value == yes:
			changed = " with local changes"
		}
	}
	return cmp.Or(revision+changed, node.Version())
}
