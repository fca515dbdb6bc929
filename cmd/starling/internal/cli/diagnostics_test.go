package cli

import (
	"bytes"
	"regexp"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node"
)

// The commands slowlog, hotkeys, repair-log and log-level cover all nodes through any one, and name a node that is down.
func TestDiagnosticCommands(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	plan := devcluster.Plan{Nodes: 2, PortBase: clustertest.FreePortBase(t, 2)}
	audited, auditLines := observer.New(zap.InfoLevel)
	nodes := make([]*node.Node, plan.Nodes)
	for i, p := range plan.AllNodes() {
		n, err := node.Start(t.Context(), node.Config{
			Name: p.Name, Dir: t.TempDir(), Listen: p.Listen, Admin: p.Admin, Peer: p.Peer, Gossip: p.Gossip,
			Seeds: []string{plan.Node(1).Gossip}, Secrets: secret.Set{bytes.Repeat([]byte{7}, 32)},
			Bootstrap: i == 0, Expect: plan.Nodes, Partitions: 2, MinFree: 1 << 20, Async: true,
			SlowLogThreshold: time.Hour, LogLevel: new(zap.NewAtomicLevel()), AuditLog: zap.New(audited),
		}, zap.NewNop())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = n.Close() })
		nodes[i] = n
	}
	for _, n := range nodes {
		<-n.Ready()
	}
	expect := func(line string, code int, pattern string) {
		t.Helper()
		args := append(strings.Fields(line), "--endpoint="+plan.Node(1).Listen)
		r := starlingIn(t.Context(), &base.Env{Stdin: strings.NewReader(""), Now: time.Now}, args...)
		if r.code != code || !regexp.MustCompile(pattern).MatchString(r.out+r.err) {
			t.Errorf("starling %s: got %+v, want exit code %d and %s", line, r, code, pattern)
		}
	}
	send := func(method, path, body string) {
		t.Helper()
		response, err := base.Send(t.Context(), method, nodes[1].ClientURL()+path, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		response.Close()
	}

	expect("slowlog", 0, "No slow requests. The threshold is 1h0m0s")
	expect("slowlog --threshold 1ns", 0, `n1 +1ns\nn2 +1ns`)
	send("PUT", "/v1/kv/carts/%1B%FF", "milk")
	expect("slowlog", 0, `n2 .* \w+ n[12] \(.*s\) +n=\d w=.* http PUT /kv/ carts/%1B%FF \(status 204\)`)
	expect("slowlog --node n1", 0, "No slow requests")
	expect("slowlog --reset", 0, `n2 +emptied`)
	expect("slowlog -o json", 0, `"entries":\[\]`)
	expect("slowlog --threshold 0", base.ExitUsage, "use a positive duration")
	expect("slowlog --limit 1001", base.ExitUsage, "use 1 to 1000")

	for range 2 { // with one sample per 64 requests, the chance of no sample is below 1e-13
		send("POST", "/v1/batch?r=1", `{"requests": [`+strings.Repeat(`{"get": "carts/%1Bhot"},`, 999)+`{"get": "carts/%1Bhot"}]}`)
	}
	expect("hotkeys --limit 1", 0, `KEY\n[\d.]+ +0 +\d+ +carts/%1Bhot\n$`)
	expect("hotkeys --node n1", 0, "No recent samples")

	expect("repair-log --kind hints", 0, "No recent repairs")
	expect("repair-log --kind all", base.ExitUsage, "use one of hints")
	expect("repair --node n2", 0, "done")
	expect("repair-log --idle --node n2", 0, `n2 +anti-entropy .* compared \d+ hash(es)? with n1`)

	expect("log-level debug --node n2", 0, `LEVEL\nn2 +debug\n$`)
	expect("log-level", 0, `n1 +info\nn2 +debug`)
	expect("log-level loud", base.ExitUsage, "use debug, info, warn or error")
	expect("log-level --node n9", base.ExitUsage, "no node named")
	if n := auditLines.FilterField(zap.String("what", "PUT /v1/log-level debug")).Len(); n != 1 {
		t.Errorf("%d audit lines for the change of the level: %v", n, auditLines.All())
	}

	if err := nodes[1].Close(); err != nil {
		t.Fatal(err)
	}
	expect("slowlog", 0, "Requests at n2 are not included")
	expect("hotkeys", 0, "Requests at n2 are not included")
	expect("repair-log", 0, "Repairs by n2 are not included")
	expect("log-level warn", base.ExitFailure, `n1 +warn\nn2 +\(failed\)`)
}
