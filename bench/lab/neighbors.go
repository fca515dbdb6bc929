package lab

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/deadline"
)

// Neighbors is the command that measures a modest user beside a greedy one.
type Neighbors struct {
	Setup

	Nodes            int `default:"3" help:"Number of nodes."`
	FloodConnections int `default:"2000" help:"Number of connections that flood the node."`
	Watches          int `default:"8300" help:"Number of watches to attempt. Choose more than max-connections."`
}

// Help returns the command's detailed help.
func (*Neighbors) Help() string {
	return `One token sends 100 requests a second to the first node, over new connections
in each phase. Another token in turn does nothing, floods that node with writes,
requests large values without reading them, and opens all the watches it can.
It reopens a closed watch after a second. Beside the slow readers, the
first token writes values of 50 kB, which need the same memory.

REFUSED and EVICTED count the node's refusals and closed connections. If both are
zero, the greedy token has not reached a limit, or has only had to wait.

Example:
  starling bench neighbors --keys 1000 --duration 5s`
}

const (
	neighborRate       = 100    // requests per second of the modest user
	neighborP99        = 100.0  // goal for their latency, in milliseconds
	neighborValueBytes = 50_000 // size of its values beside slow readers
	slowReaders        = 16
)

// NeighborsReport is the JSON report of [Neighbors]. Its phases describe the modest user's requests.
type NeighborsReport struct {
	bench.Machine

	Alone     bench.Phase `json:"alone"`
	Flood     bench.Phase `json:"flood"`
	SlowReads bench.Phase `json:"slow_reads"`
	Watches   bench.Phase `json:"watches"`
	Met       bool        `json:"goals_met"`
}

// Measure runs the experiment.
func (c *Neighbors) Measure(ctx context.Context, p *Program) (Outcome, error) {
	r := &NeighborsReport{Machine: thisMachine(), Met: true}
	return c.runTrial(ctx, p, c.Nodes, nil, r, func(t *trial) ([]step, func() Table) {
		n := &neighborTrial{trial: t, report: r}
		t.addHeading(&n.table, r.Machine, fmt.Sprintf("%d nodes", c.Nodes))
		n.table.addRow("BESIDE", "PER SECOND", "p50 ms", "p99", "FAILED", "REFUSED", "EVICTED", "GOALS")
		flood := greed{name: "a flood", connections: c.FloodConnections, target: "PUT /v1/kv/greedy/k#?overwrite=true", body: "v", repeats: true}
		slow := greed{
			name: "slow readers", connections: slowReaders, target: "POST /v1/batch", stalls: true,
			body: `{"requests": [{"get": "greedy/large"}, {"get": "greedy/large"}, {"get": "greedy/large"}, {"get": "greedy/large"}]}`,
		}
		watches := greed{name: "watches", connections: c.Watches, target: "GET /v1/watch/greedy?from=now&prefix=w#"}
		return []step{
			t.preloadKeys, n.prepareUsers,
			n.measureBeside(&r.Alone, greed{name: "nothing"}), n.measureBeside(&r.Flood, flood),
			n.measureBeside(&r.SlowReads, slow), n.measureBeside(&r.Watches, watches),
		}, n.finishTable
	})
}

// greed describes what the greedy user does on each of its connections.
type greed struct {
	name         string
	connections  int
	target, body string // target has the method and the path, in which # stands for the connection's number
	repeats      bool   // it sends the request again after each response
	stalls       bool   // it reads only the beginning of the response
}

type neighborTrial struct {
	*trial
	admin

	report      *NeighborsReport
	table       Table
	greedyToken string
}

// prepareUsers creates both tokens and the large value, and turns authentication on.
func (n *neighborTrial) prepareUsers(ctx context.Context) error {
	secrets, err := readSecret(n.dir)
	if err != nil {
		return err
	}
	node := n.Nodes[0].Client
	n.admin, n.link.Endpoints = admin{secrets.Admins().Token()}, []string{node}
	for _, token := range []*string{&n.link.Token, &n.greedyToken} {
		if *token, err = n.createToken(ctx, n.Cluster); err != nil {
			return err
		}
	}
	// Twelve copies leave less of the node's memory than one value of the modest user needs.
	if _, err := n.sendAsAdmin(ctx, http.MethodPut, node+"/v1/kv/greedy/large", strings.Repeat("x", 4<<20)); err != nil {
		return err
	}
	_, err = n.sendAsAdmin(ctx, http.MethodPut, node+"/v1/access", `{"closed": true}`)
	return err
}

// countShortages returns the first node's refusals and evictions so far.
func (n *neighborTrial) countShortages(ctx context.Context) (counts [2]float64, err error) {
	text, err := n.sendAsAdmin(ctx, http.MethodGet, n.Nodes[0].Admin+"/metrics", "")
	if err != nil {
		return counts, err
	}
	m := bench.Metrics{}
	err = m.AddText(bytes.NewReader(text))
	return [2]float64{m.Sum("starling_http_refused_total"), m.Sum("starling_http_evicted_total")}, err
}

// measureBeside returns a step that lets the greedy user take what it can, and then starts the modest user.
func (n *neighborTrial) measureBeside(into *bench.Phase, g greed) step {
	return func(ctx context.Context) error {
		before, err := n.countShortages(ctx)
		if err != nil {
			return err
		}
		defer n.startGreedyUser(ctx, g)()
		c := n.base
		if c.Rate, c.WarmUp = neighborRate, 0; g.stalls { // the first requests meet the shortage, so they must count
			c.ValueSize = neighborValueBytes
		}
		result, err := bench.Run(ctx, c)
		if err != nil {
			return err
		}
		after, err := n.countShortages(ctx)
		*into = bench.NewPhase(g.name, &result, nil)
		failed := into.Counts.Failed() + into.Counts.Unsent + into.Counts.Missing
		met := failed == 0 && into.Latency.P99 < neighborP99
		n.report.Met = n.report.Met && met
		n.table.addRow(g.name, formatCount(into.Throughput), formatFloat(into.Latency.P50), formatFloat(into.Latency.P99), failed,
			formatCount(after[0]-before[0]), formatCount(after[1]-before[1]), goalStatus(met))
		return err
	}
}

// startGreedyUser returns after the warm-up, which begins once each connection has had a response or an error.
func (n *neighborTrial) startGreedyUser(ctx context.Context, g greed) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	var started atomic.Int64
	host := strings.TrimPrefix(n.Nodes[0].Client, "http://")
	for i := range g.connections {
		request := fmt.Appendf(nil, "%s HTTP/1.1\r\nHost: %s\r\nAuthorization: Bearer %s\r\nContent-Length: %d\r\n\r\n%s",
			strings.ReplaceAll(g.target, "#", strconv.Itoa(i)), host, n.greedyToken, len(g.body), g.body)
		running.Go(func() {
			for noteStart := sync.OnceFunc(func() { started.Add(1) }); ctx.Err() == nil; _ = deadline.Sleep(ctx, time.Second) {
				g.useConnection(ctx, host, request, noteStart)
			}
		})
		for g.stalls && started.Load() <= int64(i) && ctx.Err() == nil { // concurrent batches would each get too little to stall
			_ = deadline.Sleep(ctx, time.Millisecond)
		}
	}
	for started.Load() < int64(g.connections) && ctx.Err() == nil {
		_ = deadline.Sleep(ctx, pollInterval)
	}
	_ = deadline.Sleep(ctx, n.WarmUp)
	return func() {
		cancel()
		running.Wait()
	}
}

// useConnection returns when the connection or ctx has ended.
func (g greed) useConnection(ctx context.Context, host string, request []byte, noteStart func()) {
	defer noteStart()
	conn, err := (&net.Dialer{Timeout: Timeout}).DialContext(ctx, "tcp", host)
	if err != nil {
		return
	}
	defer func() { _ = conn.Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	_, err = conn.Write(request)
	for buf := make([]byte, 1<<10); err == nil; {
		var size int
		size, err = conn.Read(buf)
		switch noteStart(); {
		case g.stalls:
			<-ctx.Done()
			return
		case g.repeats && bytes.HasPrefix(buf[:size], []byte("HTTP/")):
			_, err = conn.Write(request)
		}
	}
}

func (n *neighborTrial) finishTable() Table {
	n.table.addLinef("goals: no failed request, and a p99 under %g ms", neighborP99)
	return n.table
}
