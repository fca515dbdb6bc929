package lab

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/picture"
)

// Compare is the command that measures Starling against two reference servers and other stores.
type Compare struct {
	Rounds      int           `default:"5" help:"Rounds, in each of which every system is started, measured and stopped."`
	Seconds     float64       `default:"5" help:"Load that counts, of each row in each round."`
	Settle      time.Duration `default:"30s" help:"Load after each start, before the first row; it does not count. Caches fill meanwhile."`
	WarmUp      time.Duration `default:"2s" help:"Load that goes before each row and does not count."`
	Connections int           `default:"64" help:"Connections, where the row does not say another number."`
	Keys        int64         `default:"1000000" help:"Keys with values of 100 bytes."`
	LargeKeys   int64         `default:"100000" help:"Keys with values of 1 KiB."`
	KeySize     int           `default:"16" help:"Bytes of a key."`
	Overwrites  int           `default:"2" help:"How often the preload writes each key once more."`
	Seed        uint64        `default:"1" help:"Chooses keys and operations."`

	Only     []string `placeholder:"SYSTEM" help:"Measure these alone, such as skeleton,starling,'etcd no fsync'."`
	Rows     []string `placeholder:"ROW" help:"Only these loads: reads, writes, mix, mix-1k, mix-16, mix-4."`
	PortBase int      `default:"18700" placeholder:"PORT" help:"The systems use ports up to 510 above."`

	Dir  string `type:"path" placeholder:"DIR" help:"Where the systems keep their data; it goes at the end. Default: a temporary directory."`
	JSON string `type:"path" placeholder:"FILE" help:"Write the report as JSON besides, after each round."`
	SVG  string `type:"path" placeholder:"FILE" help:"Write a picture, after each round."`
}

// Help returns the command's detailed help.
func (*Compare) Help() string {
	return `Every system runs on this machine's loopback, one at a time, beside the load
generator; the processors are shared by all. Each has one store for each size of
values, which is filled once and kept from round to round; --settle is how long
it is under load after each start before it is measured. One that fails is left
out, and the others go on. The echo server and the quorum skeleton are limits:
what the HTTP library can do, and what the shape of the cluster can do without
any of its promises. Stores that are not installed are skipped; on Debian:
apt-get install etcd-server redis-server nats-server

Examples:
  starling bench compare --json compare.json --svg compare.svg
  starling bench compare --only skeleton,starling --rows mix --rounds 1 --keys 100000`
}

// Validate checks the flags after they are parsed.
func (c *Compare) Validate() error {
	if c.Rounds < 1 || c.Seconds <= 0 || c.Keys < 1 || c.LargeKeys < 1 {
		return errors.New("--rounds, --seconds, --keys and --large-keys must be more than 0")
	}
	if c.Settle < 0 || c.WarmUp < 0 || c.Overwrites < 0 {
		return errors.New("--settle, --warm-up and --overwrites must not be less than 0")
	}
	return nil
}

// Measure runs the comparison.
func (c *Compare) Measure(ctx context.Context, p *Program) (Outcome, error) {
	return c.compare(ctx, p, func(dir, memory string) []bench.System { return p.systems(ctx, c.PortBase, dir, memory) })
}

// runComparison measures the given systems. It passes them a temporary directory on disk and one in memory.
func (c *Compare) compare(ctx context.Context, p *Program, systems func(dir, memory string) []bench.System) (out Outcome, err error) {
	dir, err := os.MkdirTemp(c.Dir, "starling-bench-")
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	memory, err := inMemory()
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(memory)) }()
	chosen, err := choose(systems(dir, memory), func(s bench.System) string { return s.Name }, c.Only, "--only")
	if err != nil {
		return out, err
	}
	rows, err := choose(bench.Rows(c.Connections), func(r bench.Row) string { return r.Name }, c.Rows, "--rows")
	if err != nil {
		return out, err
	}
	for _, s := range chosen {
		p.Sayf("%s", describeSystem(s.Name, s.Version, s.Setting, s.Missing))
	}
	report, err := bench.Compare(ctx, bench.Comparison{
		Systems: chosen, Rows: rows, Rounds: c.Rounds, Keys: c.Keys, LargeKeys: c.LargeKeys, KeySize: c.KeySize,
		Overwrites: c.Overwrites, Settle: c.Settle, WarmUp: c.WarmUp, Duration: time.Duration(c.Seconds * float64(time.Second)), Seed: c.Seed,
		Say: func(text string) { p.Sayf("%s", text) }, Preload: p.Fill, Keep: c.save,
	})
	return Outcome{report, tableOfComparison(report)}, err
}

// makeMemoryDir creates a temporary directory in /dev/shm. It returns "" if there is no /dev/shm.
func inMemory() (string, error) {
	const shared = "/dev/shm"
	if _, err := os.Stat(shared); err != nil {
		return "", nil //nolint:nilerr // what needs it is skipped
	}
	return os.MkdirTemp(shared, "starling-bench-")
}

// selectByName returns the elements of all whose names are listed, or all of them if the list is empty.
func choose[T any](all []T, name func(T) string, listed []string, flag string) ([]T, error) {
	names := make([]string, len(all))
	for i, one := range all {
		names[i] = name(one)
	}
	for _, l := range listed {
		if !slices.Contains(names, l) {
			return nil, usage("%s %q: use some of %s", flag, l, strings.Join(names, ", "))
		}
	}
	return slices.DeleteFunc(all, func(one T) bool { return len(listed) > 0 && !slices.Contains(listed, name(one)) }), nil
}

// saveReport writes the report to the files that --json and --svg name.
func (c *Compare) save(r *bench.Report) error {
	err := writeJSON(c.JSON, r)
	if c.SVG == "" {
		return err
	}
	svg, drawn := picture.Comparison(r)
	if drawn == nil {
		drawn = WriteFile(c.SVG, svg)
	}
	return errors.Join(err, drawn)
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
	return os.WriteFile(path, b, 0o644) //nolint:gosec // a result, for everybody
}

func describeSystem(name, version, setting, missing string) string {
	if missing != "" {
		return fmt.Sprintf("%s: SKIPPED: %s", name, missing)
	}
	return fmt.Sprintf("%s: %s; version %s", name, setting, version)
}

func tableOfComparison(r *bench.Report) (t Table) {
	c := r.Config
	t.linef("%d rounds of %gs, medians, %gs after a start; %s keys of %d bytes, each overwritten %d times "+
		"(%s with 1 KiB values); %d cores, Linux %s, %s",
		c.Rounds, c.Seconds, c.Settle, comma(c.Keys), c.KeySize, c.Overwrites, comma(c.LargeKeys), c.Cores, c.Kernel, c.Go)
	for _, s := range r.Systems {
		t.linef("%s", describeSystem(s.Name, s.Version, s.Setting, s.Missing))
	}
	t.linef("CPU is seconds of all servers for 100,000 requests; OTHERS is cores that other processes used meanwhile;")
	t.linef("FAILED are requests, and reads that found nothing.")
	t.row("ROW", "SYSTEM", "PER SECOND", "FROM", "TO", "P50 ms", "P99", "P99.9", "CPU", "/SKELETON", "STARLING/IT", "OTHERS", "FAILED")
	known := func(v float64) string {
		if v == 0 {
			return "-"
		}
		return digits(v)
	}
	loud := false
	for _, row := range r.Rows {
		for _, c := range row.Cells {
			t.row(row.Name, c.Variant, comma(c.Throughput), comma(c.Slowest), comma(c.Fastest), known(c.P50), known(c.P99), known(c.P999),
				known(c.Per100k), known(c.OfSkeleton), known(c.StarlingOver), known(c.Others), c.Failed+c.Missing)
			loud = loud || c.Others > noisy
		}
	}
	if loud {
		t.warnOfNoise()
	}
	return t
}
