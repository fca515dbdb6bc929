//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/sampledata"
)

const (
	fillConnections = 3
	fillBatch       = 200
	fillAttempts    = 600
)

// fillCosts are totals over all nodes. They are stored with the data once it is complete.
type fillCosts struct {
	ValueBytes float64 `json:"value_bytes"`
	Written    float64 `json:"bytes_written"`
	Stored     float64 `json:"bytes_on_disk"`
	CPUSeconds float64 `json:"cpu_seconds"`
}

func (c *cluster) costsPath() string { return filepath.Join(c.dir, "fill.json") }

func (c *cluster) readFillCosts() (f fillCosts, err error) {
	text, err := os.ReadFile(c.costsPath())
	if err == nil {
		err = json.Unmarshal(text, &f)
	}
	return f, err
}

// ensureFilled fills the cluster's directory, unless an earlier row or run has done so.
func (c *cluster) ensureFilled(ctx context.Context) error {
	if _, err := c.readFillCosts(); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if _, err := os.Stat(c.dir); err == nil {
		return fmt.Errorf("%s is only partly filled: delete it, or wait for the run that is filling it", c.dir)
	}
	if c.options.OldData && c.build == newBuild {
		return fmt.Errorf("%s does not exist: name the old build too, so that it fills the directory", c.dir)
	}
	log.Printf("filling %s", c.dir)
	f, err := c.fill(ctx)
	if err := errors.Join(err, c.stop(syscall.SIGTERM)); err != nil {
		return err
	}
	if f.Stored, err = measureSpace(c.dir); err != nil {
		return err
	}
	text, err := json.Marshal(f)
	if err != nil {
		return err
	}
	return os.WriteFile(c.costsPath(), text, 0o600)
}

// fill starts the nodes, writes all values, and waits for the compactions that this causes.
func (c *cluster) fill(ctx context.Context) (f fillCosts, err error) {
	if err := c.start(ctx, "--memory-limit="+c.options.FillMemory); err != nil {
		return f, err
	}
	var next, size atomic.Int64
	group, writing := errgroup.WithContext(ctx)
	for i := range fillConnections {
		group.Go(func() error { return c.writeBatches(writing, i%c.size, &next, &size) })
	}
	if err := group.Wait(); err != nil {
		return f, err
	}
	for float64(c.countIO().WriteBytes) > f.Written+(1<<20) {
		f.Written = float64(c.countIO().WriteBytes)
		if err := deadline.Sleep(ctx, 3*time.Second); err != nil {
			return f, err
		}
	}
	cpu, err := bench.CPUOf(c.listPIDs())
	f.ValueBytes, f.CPUSeconds = float64(size.Load())*float64(c.size), cpu.Seconds()
	return f, err
}

// writeBatches takes batches of keys from next until all keys are taken, and adds the bytes of their values
// to size. It waits for all replicas, so that no repair disturbs the measurements.
func (c *cluster) writeBatches(ctx context.Context, node int, next, size *atomic.Int64) error {
	for ctx.Err() == nil {
		first := next.Add(fillBatch) - fillBatch
		if first >= c.values {
			return nil
		}
		writes := make([][]byte, min(fillBatch, c.values-first))
		var order []byte
		for i := range int64(len(writes)) {
			order = sampledata.AppendOrder(order[:0], first+i)
			size.Add(int64(len(order)))
			writes[i] = fmt.Appendf(nil, `{"put":"%s/%s","overwrite":true,"value":"%s"}`,
				bucket, appendKey(nil, first+i), bytes.ReplaceAll(order, []byte(`"`), []byte(`\"`)))
		}
		if err := writeAll(ctx, c.listEndpoints()[node]+"/v1/batch?w=all", writes); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// writeAll repeats only the writes that have failed, so that a busy machine does not raise the bytes written.
func writeAll(ctx context.Context, url string, writes [][]byte) (err error) {
	for range fillAttempts {
		if writes, err = sendBatch(url, writes); err == nil || deadline.Sleep(ctx, 100*time.Millisecond) != nil {
			break
		}
	}
	return err
}

// sendBatch returns the writes that have failed, and the error of one of them.
func sendBatch(url string, writes [][]byte) (failed [][]byte, err error) {
	var request fasthttp.Request
	var response fasthttp.Response
	request.Header.SetMethod(fasthttp.MethodPost)
	request.SetRequestURI(url)
	request.SetBodyRaw(fmt.Appendf(nil, `{"requests":[%s]}`, bytes.Join(writes, []byte(","))))
	if err := fasthttp.DoTimeout(&request, &response, requestTimeout); err != nil {
		return writes, err
	}
	var results struct {
		Answers []struct {
			Error json.RawMessage `json:"error"`
		} `json:"answers"`
	}
	if json.Unmarshal(response.Body(), &results) != nil || len(results.Answers) != len(writes) {
		return writes, fmt.Errorf("a batch failed: %.300s", response.Body())
	}
	for i, result := range results.Answers {
		if result.Error != nil {
			failed, err = append(failed, writes[i]), fmt.Errorf("a write failed: %s", result.Error)
		}
	}
	return failed, err
}
