package lab

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/starling-kv/starling/bench"
)

// Types is the command that measures requests on counters, sets, hashes and sorted sets.
type Types struct {
	Setup
	RoundsFlag
}

// Help returns the command's detailed help.
func (*Types) Help() string {
	return `Measures the CPU time of three nodes per 100,000 requests in a closed loop, for
counters, sets, hashes, sorted sets and plain values; n=3 r=2 w=2. The rows are
measured in turn, and --workload is ignored. Results are medians, and OVER compares
rows of the same round. The single set and the sorted set hold --keys items.

Examples:
  starling bench types --duration 3s --set durability=async`
}

// TypesRow holds the results for one kind of request.
type TypesRow struct {
	Series

	Name string  `json:"name"`
	Than string  `json:"than,omitempty"` // name of the kind of request that serves as the baseline for this one
	Over float64 `json:"over,omitempty"` // CPU time as a multiple of that of the baseline request
	Goal float64 `json:"goal,omitempty"` // upper limit for Over

	reads   bool
	fill    bool // send the request once for every key before measuring
	request func(key string) (path, body string)
}

// TypesReport holds the results of starling bench types, which compares the costs of the data types.
type TypesReport struct {
	bench.Machine

	Rows []TypesRow `json:"rows"`
}

const (
	rowPut    = "put"
	rowAdd    = "add to sets of 100"
	rowGet    = "get 1 KiB"
	setsOf100 = 3 // the last 3 digits of a key name its set, so 100,000 keys form 1,000 sets of 100 members
)

func typesRows() []TypesRow {
	add := func(set, item string) (path, body string) {
		return "/v1/set/bench/" + set, fmt.Sprintf(`{"add":[%q]}`, item)
	}
	get := func(path string) func(string) (string, string) {
		return func(string) (string, string) { return path, "" }
	}
	return []TypesRow{
		{Name: rowPut},
		{Name: rowAdd, Than: rowPut, Goal: 1.6, fill: true, request: func(key string) (string, string) {
			return add("set-"+key[max(0, len(key)-setsOf100):], key)
		}},
		{Name: "add to one set", Than: rowAdd, Goal: 1.2, fill: true, request: func(key string) (string, string) { return add("large", key) }},
		{Name: "add to one counter", Than: rowPut, request: func(string) (string, string) { return "/v1/counter/bench/visits", `{"add":1}` }},
		{Name: rowGet, reads: true, request: get("/v1/kv/bench/kib")},
		{Name: "get a hash of 10", Than: rowGet, Goal: 2, reads: true, request: get("/v1/hash/bench/ten")},
		{Name: "add to a sorted set", Than: rowAdd, fill: true, request: func(key string) (string, string) {
			return "/v1/zset/bench/top", fmt.Sprintf(`{"set":{%q:%s}}`, key, strings.TrimLeft(key[1:len(key)-1], "0")+key[len(key)-1:])
		}},
		{Name: "get its 10 highest scores", Than: rowGet, reads: true, request: get("/v1/zset/bench/top?by=score&order=desc&limit=10")},
	}
}

// Measure runs the experiment.
func (c *Types) Measure(ctx context.Context, p *Program) (Outcome, error) {
	r := &TypesReport{Machine: thisMachine(), Rows: typesRows()}
	return c.runTrial(ctx, p, 3, nil, r, func(t *trial) ([]step, func() Table) {
		steps := append(make([]step, 0, 2+len(r.Rows)*c.Rounds), t.preloadKeys, t.fillTypes(r.Rows))
		for range c.Rounds {
			for i := range r.Rows {
				steps = append(steps, func(ctx context.Context) error { return r.Rows[i].measureRound(ctx, t) })
			}
		}
		return steps, func() Table { return c.buildTable(r) }
	})
}

func (r *TypesRow) measureRound(ctx context.Context, t *trial) error {
	workload := "writes"
	if r.reads {
		workload = "reads"
	}
	return r.addRound(ctx, t, r.Name, func(c *bench.Config) {
		c.Dial, c.Tokens = t.dialRow(r), nil
		c.Workload, _ = bench.ParseWorkload(workload) // cannot fail for the name of a built-in workload
	})
}

// dialRow returns a dial function whose connections send the kind of request that r describes.
func (t *trial) dialRow(r *TypesRow) bench.Dial {
	link := t.link
	if r.request == nil {
		link.WriteQuery = Overwriting()
		return link.Dial
	}
	typed := &bench.Typed{HTTP: link, Request: func(key []byte) (string, string) { return r.request(string(key)) }}
	return typed.Dial
}

// fillTypes returns a step that creates the data which the measured requests read or add to.
func (t *trial) fillTypes(rows []TypesRow) step {
	var steps []step
	for i := range rows {
		if r := &rows[i]; r.fill {
			fill := t.Preload(t.link, nil)
			fill.ValueSize, fill.Overwrites, fill.Dial = 0, 0, t.dialRow(r)
			steps = append(steps, func(ctx context.Context) error { return t.Fill(ctx, "preload: "+r.Name, fill) })
		}
	}
	fields := make([]string, 10)
	for i := range fields {
		fields[i] = fmt.Sprintf(`"field %d":%q`, i, strings.Repeat("x", 100))
	}
	body := `{"set":{` + strings.Join(fields, ",") + `}}`
	return inSequence(append(steps,
		t.writeOnce(&TypesRow{}, "kib", 1<<10),
		t.writeOnce(&TypesRow{request: func(string) (string, string) { return "/v1/hash/bench/ten", body }}, "", 0))...)
}

// writeOnce returns a step that sends one write of the kind that r describes.
func (t *trial) writeOnce(r *TypesRow, key string, size int) step {
	return func(ctx context.Context) error {
		conn, err := t.dialRow(r)(ctx, 0)
		if err != nil {
			return err
		}
		_, err = conn.Put([]byte(key), make([]byte, size), nil)
		return errors.Join(err, conn.Close())
	}
}

func (c *Types) buildTable(r *TypesReport) (all Table) {
	c.addHeading(&all, r.Machine, "3 nodes")
	all.addLinef("medians of %d rounds", c.Rounds)
	all.addRow("REQUEST", "CPU s/100k", "OVER", "THAT OF", "GOAL", "PER SECOND", "p99 ms", "FAILED")
	for i := range r.Rows {
		row := &r.Rows[i]
		row.computeMedians()
		over, goal := "", ""
		if at := slices.IndexFunc(r.Rows, func(o TypesRow) bool { return o.Name == row.Than }); at >= 0 {
			row.Over = row.cpuRatio(&r.Rows[at].Series)
			over = formatFloat(row.Over)
		}
		if row.Goal != 0 {
			goal = fmt.Sprintf("%g, %s", row.Goal, goalStatus(row.Over <= row.Goal))
		}
		all.addRow(row.Name, formatFloat(row.CPU), over, row.Than, goal, formatCount(row.Throughput), formatFloat(row.P99), row.countFailures())
	}
	return all
}
