//go:build e2e

package chaos

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// writers is the number of goroutines that send requests in a test load.
const writers = 8

// load runs writers that share one Go client, and counts their requests. Unlike the harness's workload, the client
// retries, fails over and discovers nodes, so a test can require that no request fails.
type load struct {
	t        *testing.T
	client   *client.Client
	pace     *rate.Limiter
	cancel   context.CancelFunc
	running  sync.WaitGroup
	progress chan struct{} // signaled after each request

	mu            sync.Mutex // also guards the fields of the keyLoad or registerLoad that embeds the load
	reads, writes int        // number of successful requests
	failed        int        // number of failed requests
	lastFailure   error
}

// newPace returns the rate limiter that all writers of a load share. Without a limit, the load would occupy
// two CPUs, and would pile up keys during a slow rebalancing. The environment variable TRIALS scales the rate.
func newPace() *rate.Limiter { return rate.NewLimiter(rate.Limit(trials.Of(400)), writers) }

// start starts the writers. Each calls step repeatedly until the load is stopped or the test ends.
func (l *load) start(t *testing.T, endpoints []string, step func(ctx context.Context, writer int)) {
	t.Helper()
	cl, err := client.New(endpoints, client.Config{})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	l.t, l.client, l.cancel, l.progress = t, cl, cancel, make(chan struct{}, 1)
	l.pace = newPace()
	for writer := range writers {
		l.running.Go(func() {
			for l.pace.Wait(ctx) == nil {
				step(ctx, writer)
			}
		})
	}
	t.Cleanup(l.stop)
}

func (l *load) stop() {
	l.cancel()
	l.running.Wait()
}

// countRequest increments *successes if err is nil, and otherwise counts a failure. It ignores a request that
// was canceled because the load was stopped.
func (l *load) countRequest(ctx context.Context, err error, successes *int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case err == nil:
		*successes++
	case ctx.Err() == nil:
		l.failed, l.lastFailure = l.failed+1, err
	}
	select {
	case l.progress <- struct{}{}:
	default:
	}
}

// awaitWrites waits until count more writes have been acknowledged.
func (l *load) awaitWrites(count int) {
	l.t.Helper()
	deadline := time.After(clustertest.Timeout)
	for goal := l.acknowledged() + count; l.acknowledged() < goal; {
		select {
		case <-l.progress:
		case <-deadline:
			failed, err := l.failures()
			l.t.Fatalf("fewer than %d writes succeeded in %v; %d requests failed, the last with %v", count, clustertest.Timeout, failed, err)
		}
	}
}

func (l *load) acknowledged() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.writes
}

// failures returns the number of failed requests so far, and the error of the last one.
func (l *load) failures() (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failed, l.lastFailure
}

// forEachNode calls check once for each endpoint, with a client that uses only that node.
func (l *load) forEachNode(endpoints []string, attempts int, check func(endpoint string, cl *client.Client)) {
	l.t.Helper()
	for _, endpoint := range endpoints {
		cl, err := client.New([]string{endpoint}, client.Config{Attempts: attempts, Discovery: client.DiscoveryOff})
		if err != nil {
			l.t.Fatal(err)
		}
		check(endpoint, cl)
		cl.Close()
	}
	l.t.Logf("%d writes acknowledged, %d reads, %d requests failed", l.writes, l.reads, l.failed)
}

// keyLoad writes each key once, and remembers which writes were acknowledged and which were rejected.
type keyLoad struct {
	load
	acked      []string // keys that must exist
	notApplied []string // keys that must not exist
}

func startKeyLoad(t *testing.T, endpoints []string) *keyLoad {
	t.Helper()
	l, run, sequence := new(keyLoad), rand.Uint64(), make([]int, writers)
	l.start(t, endpoints, func(ctx context.Context, writer int) {
		l.write(ctx, fmt.Sprintf("%x-%d-%d", run, writer, sequence[writer]))
		sequence[writer]++
	})
	return l
}

func (l *keyLoad) write(ctx context.Context, name string) {
	_, err := l.client.Put(ctx, key(name), client.Value{Data: value(name)}, client.Write{W: "2", Blind: true})
	l.countRequest(ctx, err, &l.writes)
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case err == nil:
		l.acked = append(l.acked, name)
	case ctx.Err() == nil && client.OutcomeOf(err) == kv.NotApplied:
		l.notApplied = append(l.notApplied, name)
	}
}

func key(name string) kv.Key { return kv.Key{Bucket: "chaos", Name: name} }

// value returns the value for a key. Some values are large enough that nodes store them outside their
// records.
func value(name string) []byte {
	b := []byte(name)
	for i := 0; len(name)%4 == 0 && i < 10; i++ {
		b = append(b, b...)
	}
	return b
}

// stopAndCheck stops the load, and requires that no write has failed. It then reads all keys through each endpoint:
// an acknowledged key must have exactly one value, and a rejected key must not exist.
func (l *keyLoad) stopAndCheck(endpoints []string) {
	l.t.Helper()
	if l.stop(); l.failed > 0 {
		l.t.Errorf("broken: %d of %d writes failed, the last with %v", l.failed, l.failed+l.writes, l.lastFailure)
	}
	read := client.Read{R: "2"}
	l.forEachNode(endpoints, 5, func(endpoint string, cl *client.Client) {
		lost := 0
		for _, name := range l.acked {
			got, err := cl.Get(l.t.Context(), key(name), read)
			if err != nil || len(got.Siblings) != 1 || !bytes.Equal(got.Siblings[0].Data, value(name)) {
				if lost++; lost <= 3 {
					l.t.Errorf("read %s through %s: %d siblings, error %v", name, endpoint, len(got.Siblings), err)
				}
			}
		}
		for _, name := range l.notApplied {
			if _, err := cl.Get(l.t.Context(), key(name), read); !client.IsNotFound(err) {
				l.t.Errorf("%s was reported as not applied, but %s does not report it as missing: %v", name, endpoint, err)
			}
		}
		if lost > 0 {
			l.t.Errorf("%d of %d acknowledged writes are missing through %s", lost, len(l.acked), endpoint)
		}
	})
}

// registerLoad repeatedly reads, overwrites and deletes keys (registers) with n=3 and r=w=2. Each register has a
// single writer. The load records their histories for [history.CheckKeys].
type registerLoad struct {
	load
	bucket  string
	started time.Time
	all     [][]*history.Key // the keys that each writer owns
}

// maxRegisters is the maximum number of keys that one writer overwrites repeatedly.
const maxRegisters = 500

func startRegisterLoad(t *testing.T, endpoints []string) *registerLoad {
	t.Helper()
	r := &registerLoad{bucket: fmt.Sprintf("registers-%x", rand.Uint32()), started: time.Now(), all: make([][]*history.Key, writers)}
	r.start(t, endpoints, r.step)
	return r
}

// step reads a random key of any writer, and then reads and changes one of this writer's own keys.
func (r *registerLoad) step(ctx context.Context, writer int) {
	r.mu.Lock()
	other, own := r.all[rand.IntN(writers)], r.pickRegister(writer)
	r.mu.Unlock()
	if len(other) > 0 {
		_, _ = r.read(ctx, r.client, other[rand.IntN(len(other))], history.Read{}) // read counts the failure
	}
	if seen, err := r.read(ctx, r.client, own, history.Read{}); err == nil {
		r.write(ctx, own, seen)
	}
}

// pickRegister returns a new or recent key of the writer, whose history has room for a write. The caller must hold r.mu.
func (r *registerLoad) pickRegister(writer int) *history.Key {
	own := r.all[writer]
	if n := len(own); n >= maxRegisters || (n > 0 && rand.IntN(2) == 0) {
		if k := own[n-1-rand.IntN(min(n, maxRegisters))]; len(k.Writes) < history.MaxWrites {
			return k
		}
	}
	k := &history.Key{Name: fmt.Sprintf("%d-%d", writer, len(own)), Register: true, Strict: true}
	r.all[writer] = append(r.all[writer], k)
	return k
}

// read reads a register. If that succeeds, it completes entry and adds it to the history.
func (r *registerLoad) read(ctx context.Context, cl *client.Client, k *history.Key, entry history.Read) (readResult, error) {
	key := kv.Key{Bucket: r.bucket, Name: k.Name}
	entry.Start = time.Since(r.started)
	seen, err := cl.Get(ctx, key, client.Read{N: 3, R: "2"})
	entry.End = time.Since(r.started)
	if client.IsNotFound(err) {
		seen, err = client.Object{Context: client.ContextOf(err)}, nil
	}
	if r.countRequest(ctx, err, &r.reads); err != nil {
		return readResult{}, err
	}
	entry.Returned, entry.Corrupt = identifyWrites(key, seen.Siblings)
	r.mu.Lock()
	defer r.mu.Unlock()
	k.Reads = append(k.Reads, entry)
	return readResult{entry.Returned, seen.Context}, nil
}

// write overwrites or deletes the values that a read of the register returned. It needs no lock, because only the
// register's writer uses k.Writes while the load runs.
func (r *registerLoad) write(ctx context.Context, k *history.Key, seen readResult) {
	key, options := kv.Key{Bucket: r.bucket, Name: k.Name}, client.Write{N: 3, W: "2", Context: seen.context}
	entry := history.Write{Seen: seen.ids, Delete: seen.ids != 0 && rand.IntN(8) == 0}
	entry.Start = time.Since(r.started)
	var err error
	if entry.Delete {
		_, err = r.client.Delete(ctx, key, options)
	} else {
		options.Blind = seen.context == ""
		_, err = r.client.Put(ctx, key, client.Value{Data: valueOf(key, len(k.Writes))}, options)
	}
	entry.End = time.Since(r.started)
	if err == nil {
		entry.Outcome = history.Acknowledged
	}
	k.Writes = append(k.Writes, entry)
	r.countRequest(ctx, err, &r.writes)
}

// check reads all registers through each endpoint, and then checks their histories. The load must have been stopped.
func (r *registerLoad) check(endpoints []string) {
	r.t.Helper()
	r.forEachNode(endpoints, 0, func(endpoint string, cl *client.Client) {
		for _, own := range r.all {
			r.running.Go(func() {
				for _, k := range own {
					if _, err := r.read(r.t.Context(), cl, k, history.Read{Final: true}); err != nil {
						r.t.Errorf("read %s through %s: %v", k.Name, endpoint, err)
					}
				}
			})
		}
		r.running.Wait()
	})
	verdicts := history.CheckKeys(slices.Concat(r.all...))
	for _, v := range []history.Verdict{verdicts.Register, verdicts.Session, verdicts.Resurrection} {
		if v.Violations > 0 {
			r.t.Errorf("the checker %q found %d violations: %q", v.Checker, v.Violations, v.Examples)
		}
	}
}
