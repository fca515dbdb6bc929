package sim

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/collections"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/vclock"
)

// The test in this file sends every kind of data request to the production HTTP handlers, while one replica is faulty.

const (
	// promptLatency is the most that a request may take without the faulty replica. It allows for a few hedges, and is below
	// every delay after which a request gives up on a node.
	promptLatency = 100 * time.Millisecond
	// failoverLatency is the most that a request may take if its key's home has just failed, as docs/guarantees.md promises.
	failoverLatency = 500*time.Millisecond + promptLatency
	// orderedLatency is the most that a write may take if its coordinator's disk has just stalled, and it is one of those that stay
	// in the queue at first: see [isOrderedWrite].
	orderedLatency = 200*time.Millisecond + promptLatency
)

// A routeCase is a sequence of requests on keys that no other case uses. Each request is written as its method and target,
// each header after " | ", and a body after " < ". The variables are:
//
//	$bucket, $name   the bucket, and a prefix of the names of the case's keys
//	$key, $other     two keys, as bucket/name
//	$large           a value that is stored outside its record
//	$context, $etag, $session   the latest such header in a response
type routeCase struct {
	name     string
	before   []string // sent while all nodes are healthy
	requests []string
	only     string        // if not empty, the only bucket that supports the requests
	patience time.Duration // how long the requests wait for every node on purpose
}

// routeBuckets has a bucket of each kind. All keys of the last one form a group.
var routeBuckets = map[string]bucket.Change{
	"siblings": {Policy: bucket.Siblings}, "lww": {Policy: bucket.LWW},
	"homes": {Policy: bucket.LWW, Home: true}, "homes~one": {Policy: bucket.LWW, Home: true},
}

func listRouteCases() []routeCase {
	const put, overwrite, get = "PUT /kv/$key < 1", "PUT /kv/$key?overwrite=true < 2", "GET /kv/$key"
	const inContext, inSession = " | " + schema.HeaderContext + ": $context", " | " + schema.HeaderSession + ": $session"
	const add, addMembers = `POST /counter/$key < {"add": 1}`, `POST /set/$key < {"add": ["a", "b"]}`
	const setFields, setScores = `POST /hash/$key < {"set": {"a": "1", "b": "2"}}`, `POST /zset/$key < {"set": {"a": 1, "b": 2}}`
	const ifMatch, ifSeen = " | If-Match: $etag", " | If-Match: $etag" + inContext
	const list = "GET /kv/$bucket?prefix=$name"
	old := []string{put}
	return []routeCase{
		{name: "old value", before: old, requests: []string{get, "HEAD /kv/$key", get + "?r=1", get + "?sloppy=true"}},
		{name: "new value", requests: []string{put, get, get + inContext, get + "?r=1" + inContext}},
		{name: "update", before: old, requests: []string{get, "PUT /kv/$key" + inContext + " < 2", get, "DELETE /kv/$key" + inContext}},
		{name: "overwrite", before: old, requests: []string{overwrite, overwrite, "DELETE /kv/$key?overwrite=true"}},
		{name: "sloppy write", only: "siblings", requests: []string{"PUT /kv/$key?sloppy=true < 1", get + "?sloppy=true"}},
		{name: "monotonic read", before: old, requests: []string{get + "?monotonic=true", overwrite, get + "?monotonic=true"}},
		{name: "session", requests: []string{"PUT /kv/$key" + inSession + " < 1", get + inSession, get + "?r=1" + inSession}},
		{name: "new session", before: old, requests: []string{get + "?r=1" + inSession, overwrite, get + "?r=1" + inSession}},
		{name: "exact read", only: "homes", before: old, requests: []string{get + "?exact=true"}},
		{name: "old large value", before: []string{"PUT /kv/$key < $large"}, requests: []string{get, overwrite}},
		{name: "new large value", requests: []string{"PUT /kv/$key < $large", get, get + "?monotonic=true", list + "&include=values"}},
		{name: "if absent", requests: []string{"PUT /kv/$key | If-None-Match: * < 1"}},
		{name: "if absent, not exclusive", requests: []string{"PUT /kv/$key?exclusive=false | If-None-Match: * < 1"}},
		{name: "if match", before: old, requests: []string{"PUT /kv/$key" + ifSeen + " < 2", "DELETE /kv/$key" + ifSeen}},
		{name: "swap", only: "homes", before: old, requests: []string{"PUT /kv/$key" + ifMatch + " < 2", "DELETE /kv/$key" + ifMatch}},
		{name: "exclusive", requests: []string{"PUT /kv/$key?exclusive=true&ttl=1h < 1", "DELETE /kv/$key" + ifSeen}},
		{name: "ttl", requests: []string{"PUT /kv/$key?ttl=1h < 1", get, "PUT /kv/$key?ttl=1h&overwrite=true < 2"}},
		{name: "expiry", before: old, requests: []string{`POST /expire/$key < {"ttl": "1h"}`, "GET /expire/$key"}},
		{name: "new counter", requests: []string{add, "GET /counter/$key", `POST /counter/$key < {"set": 5}`}},
		{name: "old counter", before: []string{add}, requests: []string{add, add, "DELETE /counter/$key"}},
		{name: "new set", requests: []string{addMembers, "GET /set/$key", "GET /set/$key?count=true", "GET /set/$key?item=a"}},
		{name: "old set", before: []string{addMembers}, requests: []string{`POST /set/$key < {"remove": ["a"]}`, "DELETE /set/$key"}},
		{name: "new hash", requests: []string{setFields, "GET /hash/$key", "GET /hash/$key?count=true", "GET /hash/$key?field=a"}},
		{name: "old hash", before: []string{setFields}, requests: []string{`POST /hash/$key < {"add": {"a": 1}}`, "DELETE /hash/$key"}},
		{name: "new sorted set", requests: []string{setScores, "GET /zset/$key", "GET /zset/$key?count=true", "GET /zset/$key?by=score"}},
		{name: "old sorted set", before: []string{setScores}, requests: []string{`POST /zset/$key < {"add": {"a": 1}}`, "DELETE /zset/$key"}},
		{name: "whole key", before: []string{setFields}, requests: []string{`POST /expire/$key < {"ttl": "1h"}`, "DELETE /kv/$key?items=true"}},
		{name: "batch", before: old, requests: []string{
			`POST /batch < {"requests": [{"get": "$key"}, {"put": "$other", "value": "1"}]}`,
			`POST /batch?monotonic=true < {"requests": [{"delete": "$key", "overwrite": true}, {"get": "$other"}]}`,
		}},
		{name: "atomic batch", only: "homes~one", before: old, requests: []string{
			`POST /batch < {"atomic": true, "requests": [{"put": "$key", "value": "2"}, {"put": "$other", "value": "2"}]}`,
			`POST /batch < {"atomic": true, "requests": [{"get": "$key"}, {"get": "$other"}]}`,
		}},
		{name: "patch", only: "homes", before: []string{"PUT /kv/$key < {}"}, requests: []string{`PATCH /kv/$key < {"a": 1}`}},
		// Without homes, a delete by prefix waits for every replica that responds to pings, because any of them may hold
		// the only copy of a key.
		{name: "delete by prefix", only: "homes", before: old, requests: []string{"DELETE /kv/$bucket?prefix=$name"}},
		{name: "old keys", before: old, requests: []string{list, list + "&include=metadata", list + "&include=values"}},
		{name: "new keys", requests: []string{put, `POST /set/$other < {"add": ["a"]}`, list, list + "&include=values&order=desc"}},
		// A watch follows all replicas, because it also reports the writes that have no quorum.
		{name: "watch", patience: time.Second, before: old, requests: []string{"GET /watch/$bucket?prefix=$name&wait=5s"}},
	}
}

// TestRouteCasesAreComplete fails if a data route has no case in [TestRoutesAvoidFaultyReplica].
func TestRouteCasesAreComplete(t *testing.T) {
	var requests []string
	for _, c := range listRouteCases() {
		requests = append(requests, c.requests...)
	}
	for _, route := range new(data.Service).Routes() {
		for _, method := range route.Methods {
			// HEAD has the handler of GET. A trace is meant to wait for the slow replicas of its request. /drop/ is on the admin port.
			if method.Name == http.MethodHead || route.Path == "/traces/" || route.Path == "/drop/" {
				continue
			}
			start := method.Name + " " + route.Path
			if !slices.ContainsFunc(requests, func(r string) bool { return strings.HasPrefix(r, start) }) {
				t.Errorf("listRouteCases has no request for %s", start)
			}
		}
	}
}

// TestRoutesAvoidFaultyReplica makes each of three replicas faulty in turn, because any of them may be a request's first choice.
// All cases start together: once with the fault, before any node can have noticed it, and once after it has lasted a while.
func TestRoutesAvoidFaultyReplica(t *testing.T) {
	const faultTime, settleTime = time.Minute, 3 * time.Second
	for _, fault := range []string{"pause", "disk"} {
		for _, name := range slices.Sorted(maps.Keys(routeBuckets)) {
			for faulty := range 3 {
				t.Run(fmt.Sprint(fault, "/", name, "/", faulty), func(t *testing.T) {
					if name != "siblings" {
						trials.SkipUnlessSlow(t)
					}
					playRouteScene(t, name, func(s *routeScene) {
						m, entries := s.replicas[faulty], s.machines
						if fault == "pause" {
							entries = without(entries, m)
						}
						early, late := s.prepareClients("as the fault begins", entries), s.prepareClients("later", entries)
						s.wait(settleTime)
						if fault == "pause" {
							s.net.Pause(m.id, faultTime)
						} else {
							m.disk.CommitTime.Store(int64(2 * faultTime))
							defer m.disk.EndFaults()
						}
						s.runClients(early, func(request string) time.Duration {
							switch hasHomes := routeBuckets[name].Home; {
							case hasHomes && faulty == 0:
								return failoverLatency
							case !hasHomes && fault == "disk" && isOrderedWrite(request):
								return orderedLatency
							}
							return promptLatency
						})
						s.wait(settleTime)
						s.runClients(late, func(string) time.Duration { return promptLatency })
					})
				})
			}
		}
	}
}

// isOrderedWrite reports whether the effect of a request depends on the replica that coordinates it. A brief stall must not move
// such writes, because that replica's store runs them one after another.
func isOrderedWrite(request string) bool {
	return regexp.MustCompile(`^(POST|DELETE) /(counter|set|hash|zset|expire)/|^(PUT|DELETE) .*(If-|(exclusive|sloppy|items)=true)`).
		MatchString(request)
}

// routeScene has four nodes that serve HTTP. All of its keys have the same three replicas.
type routeScene struct {
	*world

	t        *testing.T
	bucket   string
	replicas []*machine
	servers  map[*machine]*httpd.Server
	prefixes int
}

func playRouteScene(t *testing.T, name string, play func(*routeScene)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Seed: 1, Nodes: 4, Keys: 1, Length: time.Second, Repairs: core.RepairOptions{Exchange: time.Hour}})
		w.net.IsSteady = true
		w.databases = []string{"redis"} // the runner of Redis commands also runs atomic batches
		w.start()
		defer w.stop()
		s := &routeScene{world: w, t: t, bucket: name, replicas: w.ownersOf(kv.Key{Bucket: name, Name: "-"}, 3)}
		s.servers = make(map[*machine]*httpd.Server)
		for _, m := range w.machines {
			s.servers[m] = s.openDataPort(m.process)
		}
		err := w.callCoordinator(s.replicas[0], func(ctx context.Context, _ *coordinator.Coordinator) error {
			_, err := s.replicas[0].process.PutBucket(ctx, name, routeBuckets[name])
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		play(s)
	})
}

func (s *routeScene) openDataPort(p *process) *httpd.Server {
	gate := access.NewGate(access.Config{
		Table: func() (access.Table, access.SyncState) { return access.Table{}, access.Synced }, Now: p.Clock().Day,
	})
	log := audit.New(zap.NewNop())
	server, err := httpd.New(httpd.Config{
		Gate: gate, Audit: log, Registry: prometheus.NewRegistry(), Log: zap.NewNop(), SlowLog: new(slowlog.Log), Clock: p.Clock(),
		Timeout: defaultTimeout,
	})
	if err != nil {
		s.t.Fatal(err)
	}
	service := &data.Service{
		Server: server, KV: collections.Store{Sampler: coordinator.Sampler{Coordinator: p.Coordinator()}}, Watcher: p.Core,
		Atomic: atomicbatch.Sender{Coordinator: p.Coordinator()}.Send, Timeout: defaultTimeout, Clock: p.Clock(),
		Defaults: coordinator.Defaults{N: p.defaultN}, Buckets: p.Buckets, Keyring: func() *vclock.Keyring { return p.tokens },
		Audit: log, HotKeys: new(hotkeys.Tracker),
	}
	server.SetRoutes(service.Routes())
	s.closing.Go(func() {
		<-p.endpoint.Lifetime.Done()
		_ = server.Close(p.endpoint.Lifetime) // it cancels the requests in progress
	})
	return server
}

// routeClient runs one case through one node.
type routeClient struct {
	routeCase

	label     string
	server    *httpd.Server
	variables map[string]string
}

// prepareClients returns a client for each case and each of the given nodes, and sends the requests that precede the fault.
func (s *routeScene) prepareClients(when string, entries []*machine) (clients []*routeClient) {
	large := strings.Repeat("x", 100<<10)
	for _, c := range listRouteCases() {
		if cmp.Or(c.only, s.bucket) != s.bucket {
			continue
		}
		for _, m := range entries {
			s.prefixes++
			name := fmt.Sprintf("k%d-", s.prefixes)
			clients = append(clients, &routeClient{
				routeCase: c, server: s.servers[m],
				label: fmt.Sprintf("%s, through replica %d, %s", c.name, slices.Index(s.replicas, m), when),
				variables: map[string]string{
					"bucket": s.bucket, "name": name, "key": s.findKey(name + "a"), "other": s.findKey(name + "b"), "large": large, "session": "new",
				},
			})
		}
	}
	s.runConcurrently(clients, func(c *routeClient) {
		s.sendAll(c, c.before, func(string) time.Duration { return defaultTimeout })
	})
	return clients
}

// findKey returns the path of a key that has the scene's replicas, and whose name starts with prefix.
func (s *routeScene) findKey(prefix string) string {
	for i := 0; ; i++ {
		if key := (kv.Key{Bucket: s.bucket, Name: fmt.Sprint(prefix, i)}); slices.Equal(s.ownersOf(key, 3), s.replicas) {
			return key.Bucket + "/" + key.Name
		}
	}
}

func (s *routeScene) runClients(clients []*routeClient, limit func(request string) time.Duration) {
	s.runConcurrently(clients, func(c *routeClient) { s.sendAll(c, c.requests, limit) })
}

// runConcurrently starts the clients at slightly different times, so that the Go scheduler does not decide their order.
func (s *routeScene) runConcurrently(clients []*routeClient, run func(*routeClient)) {
	var running sync.WaitGroup
	for i, c := range clients {
		running.Go(func() {
			time.Sleep(time.Duration(i) * 7 * time.Microsecond)
			run(c)
		})
	}
	_ = s.callCoordinator(s.replicas[0], func(context.Context, *coordinator.Coordinator) error { running.Wait(); return nil })
}

// sendAll sends requests in order. Each must succeed within its limit.
func (s *routeScene) sendAll(c *routeClient, requests []string, limit func(request string) time.Duration) {
	near, far := net.Pipe()
	defer near.Close()
	c.server.ServeConn(loopbackConn{far}, httpd.DataPort, false)
	for _, request := range requests {
		begun := time.Now()
		if err := c.send(near, request); err != nil {
			s.t.Errorf("%s: %s failed after %v: %v", c.label, request, time.Since(begun), err)
			return
		}
		if took := time.Since(begun); took > limit(request)+c.patience {
			s.t.Errorf("%s: %s took %v", c.label, request, took.Round(time.Millisecond))
		}
	}
}

func (c *routeClient) send(conn net.Conn, text string) error {
	text, body, _ := strings.Cut(os.Expand(text, func(name string) string { return c.variables[name] }), " < ")
	lines := strings.Split(text, " | ")
	method, target, _ := strings.Cut(lines[0], " ")
	request, err := http.NewRequestWithContext(context.Background(), method, "http://localhost/v1"+target, strings.NewReader(body))
	if err != nil {
		return err
	}
	for _, header := range lines[1:] {
		name, value, _ := strings.Cut(header, ": ")
		request.Header.Set(name, value)
	}
	if err := request.Write(conn); err != nil {
		return err
	}
	response, err := http.ReadResponse(bufio.NewReader(conn), request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	got, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if hasFailedPart := strings.Contains(string(got), `"error":`); response.StatusCode >= http.StatusMultipleChoices || hasFailedPart {
		return fmt.Errorf("%s: %.300s", response.Status, got)
	}
	for name, header := range map[string]string{"context": schema.HeaderContext, "etag": "ETag", "session": schema.HeaderSession} {
		c.variables[name] = cmp.Or(response.Header.Get(header), c.variables[name])
	}
	return nil
}
