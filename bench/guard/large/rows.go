//go:build linux

package main

import (
	"context"
	"errors"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/starling-kv/starling/bench"
)

// A row is one measurement. Its cluster is filled, but not running.
type row struct {
	name    string
	nodes   int
	measure func(context.Context, *cluster) ([]figure, error)
}

// The rows that write come last, because all rows share one copy of the data.
var rows = []row{
	{"fill", 1, reportFill},
	{"reads", 1, measureAfterStart(readOrder)},
	{"missing keys", 1, measureAfterStart(readMissingKey)},
	{"new keys", 1, measureAfterStart(insertOrder)},
	{"overwrites", 1, measureAfterStart(overwriteOrder)},
	{"restart", 1, measureRestarts},
	{"compactions", 1, measureCompactions},
	{"fill three nodes", 3, reportFill},
	{"slow disks", 3, measureSlowDisks},
	{"refill", 3, measureRefill},
	{"refill under load", 3, measureRefillLatency},
}

const p99Figure = "p99 ms"

func listRows() string {
	names := make([]string, len(rows))
	for i, r := range rows {
		names[i] = r.name
	}
	return strings.Join(names, ", ")
}

func reportFill(_ context.Context, c *cluster) ([]figure, error) {
	f, err := c.readFillCosts()
	return []figure{
		{"bytes written per byte", f.Written / f.ValueBytes, lower},
		{"bytes on disk per byte", f.Stored / f.ValueBytes, lower},
		{"CPU us per value", f.CPUSeconds * 1e6 / float64(c.values), unchecked},
	}, err
}

func measureAfterStart(r request) func(context.Context, *cluster) ([]figure, error) {
	return func(ctx context.Context, c *cluster) ([]figure, error) {
		if err := c.useCopy(ctx); err != nil {
			return nil, err
		}
		return measureCold(ctx, c, r)
	}
}

func measureSlowDisks(ctx context.Context, c *cluster) ([]figure, error) {
	if err := c.useSlowDisk(ctx); err != nil {
		return nil, err
	}
	return measureCold(ctx, c, readOrder)
}

// measureCold starts the nodes with limited memory and an empty page cache, and loads them as soon as they
// are ready.
func measureCold(ctx context.Context, c *cluster, r request) ([]figure, error) {
	if err := c.limitMemory(); err != nil {
		return nil, err
	}
	if err := c.start(ctx, c.memoryFlag()); err != nil {
		return nil, err
	}
	before := float64(c.countIO().ReadBytes)
	result, err := runLoad(ctx, c.newLoad(r))
	if err != nil {
		return nil, err
	}
	return []figure{
		{"requests per second", result.Throughput, higher},
		countFailures(result.Failed()),
		{p99Figure, result.Latency.P99, unchecked},
		{"KB read per request", (float64(c.countIO().ReadBytes) - before) / float64(max(result.Done, 1)) / 1000, unchecked},
		{"CPU us per request", result.CPU.Per100k * 10, unchecked},
	}, nil
}

func countFailures(n int64) figure { return figure{"failed requests", float64(n), zero} }

// runLoad runs a load, and logs its failures and any disturbance by other programs.
func runLoad(ctx context.Context, load bench.Config) (bench.Result, error) {
	result, err := bench.Run(ctx, load)
	if err != nil {
		return result, err
	}
	if result.Failed() > 0 {
		log.Printf("failed requests: %v", result.Errors)
	}
	if result.CPU == nil {
		return result, errors.New("a node exited during the load")
	}
	if cores := result.CPU.Others / result.Seconds; cores > 0.4 {
		log.Printf("other programs and the kernel used %.1f cores, so this round is less reliable", cores)
	}
	return result, nil
}

// measureCompactions measures latency at a fixed rate, on a node with default settings whose data is in the
// page cache. Half of the requests write values that do not compress, so both builds must compact.
func measureCompactions(ctx context.Context, c *cluster) ([]figure, error) {
	if err := c.useCopy(ctx); err != nil {
		return nil, err
	}
	tables := map[string]int{}
	err := visitFiles(c.dir, func(path string, _ fs.FileInfo) error {
		if filepath.Ext(path) != ".sst" {
			return nil
		}
		content, err := os.ReadFile(path)
		tables[path] = len(content)
		return err
	})
	if err := errors.Join(err, c.start(ctx)); err != nil {
		return nil, err
	}
	load := c.newLoad(readOrder, writeRandomBytes)
	load.Rate, load.WarmUp, load.Duration = 3000, load.Duration, 5*load.Duration
	result, err := runLoad(ctx, load)
	compacted := 0
	for path, size := range tables {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			compacted += size
		}
	}
	return []figure{
		{p99Figure, result.Latency.P99, lower},
		{"p99 ms of the worst second", bench.WorstP99(result.Timeline), unchecked},
		{"MB of old tables compacted", float64(compacted) / 1e6, unchecked},
		countFailures(result.Failed() + result.Unsent),
	}, err
}

// measureRestarts restarts a node under load, once cleanly and once after a kill. The node syncs its writes,
// and chooses its own memory-limit. The kernel kills it if it exceeds the limit of its cgroup.
func measureRestarts(ctx context.Context, c *cluster) ([]figure, error) {
	if err := errors.Join(c.useCopy(ctx), c.limitMemory()); err != nil {
		return nil, err
	}
	if err := c.start(ctx, syncFlag); err != nil {
		return nil, err
	}
	var figures []figure
	var failed, peak int64
	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		load := c.newLoad(readOrder, readMissingKey, insertOrder, overwriteOrder)
		down, err := restartUnderLoad(ctx, c, load, signal)
		if err != nil {
			return nil, err
		}
		load.Duration, load.PIDs = 3*load.Duration, c.listPIDs()
		load.Report = func(bench.Interval) {
			resident, _ := bench.ResidentOf(load.PIDs[0]) // runLoad reports a node that has exited
			peak = max(peak, resident.Anon)
		}
		result, err := runLoad(ctx, load)
		if err != nil {
			return nil, err
		}
		failed += result.Failed()
		figures = append(figures,
			figure{signal.String() + ": seconds down", down.Seconds(), unchecked},
			figure{signal.String() + ": requests/s", result.Throughput, higher})
	}
	return append(figures, figure{"peak anonymous MiB", float64(peak >> 20), unchecked}, countFailures(failed)), nil
}

const syncFlag = "--durability=sync"

// restartUnderLoad restarts the nodes with an empty page cache, after the first second of a load that
// continues until they are ready again. It returns the time from the signal until then.
func restartUnderLoad(ctx context.Context, c *cluster, load bench.Config, signal syscall.Signal) (time.Duration, error) {
	var clients sync.WaitGroup
	defer clients.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	loaded, markLoaded := context.WithCancel(ctx)
	defer markLoaded()
	load.Duration, load.Report = 2*nodeTimeout, func(bench.Interval) { markLoaded() }
	clients.Go(func() {
		_, err := bench.Run(ctx, load)
		cancel(err)
	})
	<-loaded.Done()
	begun := time.Now()
	if err := errors.Join(context.Cause(ctx), c.stop(signal), evictFiles(c.dir)); err != nil {
		return 0, err
	}
	err := c.start(ctx, syncFlag)
	return time.Since(begun), err
}
