package lab

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/node/api/schema"
)

// WhatIf is the command that compares the estimate of starling whatif with the stale reads that clients
// observe.
type WhatIf struct {
	Site

	Keys        int           `default:"20" help:"Number of keys, each with its own writer."`
	Connections int           `default:"16" help:"Number of reading connections."`
	Pause       time.Duration `default:"10ms" help:"Pause between two writes of a writer."`
	WarmUp      time.Duration `default:"1s" help:"Unmeasured load on another bucket before the measurement."`
	Duration    time.Duration `default:"20s" help:"Measured time of each row."`
}

// Help returns the command's detailed help.
func (*WhatIf) Help() string {
	return `Three nodes serve reads and writes of a few hot keys, with w=1 r=1, w=2 r=1 and
w=2 r=2. Each writer stores increasing numbers, so a reader can tell when it missed
an acknowledged write. The table compares that with the estimate of starling whatif.

Examples:
  starling bench whatif --set durability=async`
}

// WhatIfRow holds the results for one combination of write quorum w and read quorum r.
type WhatIfRow struct {
	W      int    `json:"w"`
	R      int    `json:"r"`
	Reads  uint64 `json:"reads"`
	Writes uint64 `json:"writes"`
	// Missed counts the reads that did not see a write acknowledged before the read was sent. MissedByAnswer
	// counts those that did not see a write acknowledged before the read's response arrived. A node serves a
	// read between those two times, so the estimate of "starling whatif" should lie between the two counts.
	Missed         uint64 `json:"missed"`
	MissedByAnswer uint64 `json:"missed_by_answer"`

	Estimate whatif.Option `json:"estimate"`
	Met      bool          `json:"met"`
}

// WhatIfReport is the JSON report of [WhatIf].
type WhatIfReport struct {
	bench.Machine

	Rows []WhatIfRow `json:"rows"`
}

// Measure runs the experiment.
func (c *WhatIf) Measure(ctx context.Context, p *Program) (Outcome, error) {
	if c.Keys < 1 || c.Connections < 1 || c.Pause < 0 || c.Duration <= 0 {
		return Outcome{}, usageErrorf("--keys, --connections and --duration must be positive, and --pause must not be negative")
	}
	r := &WhatIfReport{Machine: thisMachine(), Rows: []WhatIfRow{{W: 1, R: 1}, {W: 2, R: 1}, {W: 2, R: 2}}}
	load := Load{Workload: mixWorkload, Connections: c.Connections, Keys: int64(c.Keys), KeySize: 16}
	s := Setup{Load: load, Duration: c.Duration, Site: c.Site}
	return s.runTrial(ctx, p, 3, nil, r, func(t *trial) ([]step, func() Table) {
		steps := append(make([]step, 0, 1+len(r.Rows)), func(ctx context.Context) error {
			_, err := c.runClients(ctx, t.link, c.WarmUp)
			return err
		})
		for i := range r.Rows {
			steps = append(steps, func(ctx context.Context) error { return c.measureRow(ctx, t, &r.Rows[i]) })
		}
		return steps, func() Table { return c.buildTable(r) }
	})
}

// runClients runs all writers and readers for the given time.
func (c *WhatIf) runClients(ctx context.Context, link bench.HTTP, length time.Duration) (*countingLoad, error) {
	l := &countingLoad{link: link, acked: make([]atomic.Uint64, c.Keys), pause: c.Pause, end: time.Now().Add(length)}
	clients := make([]step, 0, c.Keys+c.Connections)
	for i := range c.Keys {
		clients = append(clients, l.clientStep(i, l.runWriter))
	}
	for i := range c.Connections {
		clients = append(clients, l.clientStep(i, l.runReader))
	}
	return l, inParallel(clients...)(ctx)
}

// measureRow puts a new bucket under load with the quorums w and r of row. It then fetches the cluster's
// estimate of stale reads for that bucket.
func (c *WhatIf) measureRow(ctx context.Context, t *trial, row *WhatIfRow) error {
	link := t.link
	link.Bucket = fmt.Sprintf("w%d-r%d", row.W, row.R)
	link.Query = url.Values{"w": {strconv.Itoa(row.W)}, "r": {strconv.Itoa(row.R)}}
	l, err := c.runClients(ctx, link, c.Duration)
	if err != nil {
		return err
	}
	row.Reads, row.Writes, row.Missed, row.MissedByAnswer = l.reads.Load(), l.writes.Load(), l.missed.Load(), l.missedByAnswer.Load()
	var got schema.WhatIf
	if err := t.Request(ctx, http.MethodGet, t.adminURLs[0]+"/v1/whatif/"+l.link.Bucket, &got); err != nil {
		return err
	}
	if i := slices.IndexFunc(got.ByR, func(o whatif.Option) bool { return o.Now && o.Missed != nil }); i >= 0 {
		row.Estimate = got.ByR[i]
		row.Met = row.Estimate.Missed.High >= row.fractionOfReads(row.Missed) &&
			row.Estimate.Missed.Low <= row.fractionOfReads(row.MissedByAnswer)
	}
	t.Logf("w=%d r=%d: %s reads, %s writes", row.W, row.R, formatCount(row.Reads), formatCount(row.Writes))
	return nil
}

func (r *WhatIfRow) fractionOfReads(reads uint64) float64 {
	return float64(reads) / float64(max(1, r.Reads))
}

// countingLoad writes increasing numbers to each key, and counts the reads that return an outdated number.
type countingLoad struct {
	link  bench.HTTP
	acked []atomic.Uint64 // for each key, the last value whose write was acknowledged
	pause time.Duration
	end   time.Time

	reads, writes, missed, missedByAnswer atomic.Uint64
}

func (l *countingLoad) clientStep(i int, run func(ctx context.Context, conn bench.Conn, i int) error) step {
	return func(ctx context.Context) error {
		conn, err := l.link.Dial(ctx, i)
		if err != nil {
			return err
		}
		return errors.Join(run(ctx, conn, i), conn.Close())
	}
}

func (l *countingLoad) runWriter(ctx context.Context, conn bench.Conn, key int) error {
	var token []byte
	for n := uint64(1); time.Now().Before(l.end); n++ {
		got, err := conn.Put([]byte(strconv.Itoa(key)), strconv.AppendUint(nil, n, 10), token)
		if err != nil {
			return fmt.Errorf("write: %w", err)
		}
		l.acked[key].Store(n)
		l.writes.Add(1)
		token = append(token[:0], got.Token...)
		if err := sleepStep(l.pause)(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (l *countingLoad) runReader(ctx context.Context, conn bench.Conn, i int) error {
	random := rand.New(rand.NewPCG(1, uint64(i)))
	for time.Now().Before(l.end) && ctx.Err() == nil {
		key := random.IntN(len(l.acked))
		before := l.acked[key].Load()
		got, err := conn.Get([]byte(strconv.Itoa(key)))
		after := l.acked[key].Load()
		var n uint64
		if err == nil && got.Found {
			n, err = strconv.ParseUint(string(got.Value), 10, 64)
		}
		if err != nil {
			return fmt.Errorf("read: %w", err)
		}
		l.reads.Add(1)
		if n < before {
			l.missed.Add(1)
		}
		if n < after {
			l.missedByAnswer.Add(1)
		}
	}
	return ctx.Err()
}

func (c *WhatIf) buildTable(r *WhatIfReport) (all Table) {
	all.addLinef("3 nodes and the load generator on %d cores, version %s; %d keys, each written again %v after its last write, "+
		"%d reading connections, %v per row", r.Cores, r.Version, c.Keys, c.Pause, c.Connections, c.Duration)
	all.addLinef("reads that missed a write which was acknowledged before the read was SENT, or before it was ANSWERED; the estimate " +
		"should lie between the two")
	all.addRow("", "READS", "WRITES", "CLIENTS: SENT", "ANSWERED", "SURVEYED", "WHATIF", "ITS RANGE", "10 MS AWAY", "GOAL")
	percent := func(share float64) string { return formatFloat(100*share) + "%" }
	for _, row := range r.Rows {
		estimate := []any{0, "-", "-", "-"}
		if e := row.Estimate; e.Missed != nil {
			estimate = []any{
				formatCount(e.Samples), percent(e.Missed.Ratio), formatFloat(100*e.Missed.Low) + " to " + percent(e.Missed.High),
				percent(e.MissedRemote.Ratio),
			}
		}
		all.addRow(slices.Concat([]any{
			fmt.Sprintf("w=%d r=%d", row.W, row.R), formatCount(row.Reads), formatCount(row.Writes),
			percent(row.fractionOfReads(row.Missed)), percent(row.fractionOfReads(row.MissedByAnswer)),
		}, estimate, []any{goalStatus(row.Met)})...)
	}
	return all
}
