//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/rig"
)

const (
	refillPollInterval = 250 * time.Millisecond
	refillLoadRate     = 500 // requests per second
)

// measureRefill starts the nodes with limited memory and an empty page cache, and the last of them with an empty disk. No client
// sends requests. It measures until that node has all values and the topology change has ended.
func measureRefill(ctx context.Context, c *cluster) ([]figure, error) {
	last := c.size - 1
	filled, err := c.readFillCosts()
	if err != nil {
		return nil, err
	}
	stored, err := measureSpace(filepath.Join(c.dir, c.describeNode(last).Name))
	if err != nil {
		return nil, err
	}
	if err := errors.Join(c.copyWithoutLastNode(ctx), c.limitMemory()); err != nil {
		return nil, err
	}
	begun := time.Now()
	if err := c.start(ctx, c.memoryFlag()); err != nil {
		return nil, err
	}
	peak, err := c.awaitRefill(ctx, last)
	if err != nil {
		return nil, err
	}
	seconds := time.Since(begun).Seconds()
	cpu, err := bench.CPUOf(c.listPIDs()[last:])
	return []figure{
		{"seconds", seconds, lower},
		{"MB on each disk", stored / 1e6, unchecked},
		{"MB per second", stored / 1e6 / seconds, unchecked},
		{"values per second", float64(c.values) / seconds, unchecked},
		{"bytes written per byte", float64(c.countIO().WriteBytes) * float64(c.size) / filled.ValueBytes, lower},
		{"receiver's CPU us per value", cpu.Seconds() * 1e6 / float64(c.values), unchecked},
		{"peak anonymous MiB", float64(peak >> 20), unchecked},
	}, err
}

// measureRefillLatency measures reads and overwrites at a fixed rate through the other nodes, from the start of the copy.
func measureRefillLatency(ctx context.Context, c *cluster) ([]figure, error) {
	if err := errors.Join(c.copyWithoutLastNode(ctx), c.limitMemory()); err != nil {
		return nil, err
	}
	if err := c.start(ctx, c.memoryFlag()); err != nil {
		return nil, err
	}
	waiting, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	for c.countRefilled(ctx, c.size-1) == 0 {
		if err := deadline.Sleep(waiting, refillPollInterval); err != nil {
			return nil, fmt.Errorf("waiting for the refill to begin: %w", err)
		}
	}
	load := c.newLoad(readOrder, overwriteOrder)
	dial := load.Dial
	load.Rate, load.Dial = refillLoadRate, func(ctx context.Context, i int) (bench.Conn, error) { return dial(ctx, i%(c.size-1)) }
	before := c.countRefilled(ctx, c.size-1)
	result, err := runLoad(ctx, load)
	return []figure{
		{p99Figure, result.Latency.P99, lower},
		countFailures(result.Failed()),
		{"share copied meanwhile", (c.countRefilled(ctx, c.size-1) - before) / float64(c.values), unchecked},
	}, err
}

// copyWithoutLastNode switches to a copy of the data in which the last node has lost its disk. The copy serves only one round.
func (c *cluster) copyWithoutLastNode(ctx context.Context) error {
	filled := c.dir
	c.dir, c.lastIsEmpty = filepath.Join(c.options.scratch, "refill"), true
	c.cleanup = append(c.cleanup, func() error { return os.RemoveAll(c.dir) })
	err := os.Mkdir(c.dir, 0o700)
	for i := 0; err == nil && i < c.size-1; i++ {
		err = rig.Copy(ctx, filepath.Join(filled, c.describeNode(i).Name), c.dir)
	}
	return err
}

// awaitRefill returns the node's peak of anonymous memory, in bytes.
func (c *cluster) awaitRefill(ctx context.Context, node int) (peak int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	for !c.isRefilled(ctx, node) {
		resident, err := bench.ResidentOf(c.listPIDs()[node])
		if err == nil {
			err = deadline.Sleep(ctx, refillPollInterval)
		}
		if err != nil {
			return 0, fmt.Errorf("waiting for the refill: %w", err)
		}
		peak = max(peak, resident.Anon)
	}
	return peak, nil
}

// isRefilled treats a failed request as a refill in progress.
func (c *cluster) isRefilled(ctx context.Context, node int) bool {
	if status, _, _ := fasthttp.GetTimeout(nil, c.listEndpoints()[node]+"/readyz?synced", time.Second); status != fasthttp.StatusOK {
		return false
	}
	var state struct {
		Change *struct{} `json:"change"`
	}
	status, body, _ := fasthttp.GetTimeout(nil, c.listEndpoints()[0]+"/v1/cluster", time.Second)
	if status != fasthttp.StatusOK || json.Unmarshal(body, &state) != nil || state.Change != nil {
		return false
	}
	return c.countRefilled(ctx, node) > 0
}

// countRefilled returns how many records a node has fetched in bulk, or 0 if it does not respond.
func (c *cluster) countRefilled(ctx context.Context, node int) float64 {
	metrics, err := bench.Scrape(ctx, "http://"+c.describeNode(node).Admin)
	if err != nil {
		return 0
	}
	return metrics.Sum("starling_antientropy_streamed_records_total")
}
