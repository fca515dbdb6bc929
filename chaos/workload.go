package chaos

import (
	"bytes"
	"context"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

const (
	replicas       = 3
	quorum         = "2"
	requestTimeout = 2 * time.Second // server-side timeout; the client waits one second longer
	maxInFlight    = 64              // maximum number of concurrent operations per node
)

var (
	strictRead  = client.Read{N: replicas, R: quorum, Timeout: requestTimeout}
	strictWrite = client.Write{N: replicas, W: quorum, Timeout: requestTimeout, Durability: client.Sync}
)

// workload sends HTTP operations to all nodes at a fixed rate, and records their history. Each operation goes
// to one node and does not fail over to another. A fault on one node therefore does not slow down the load on
// the others, and the report can distinguish the two sides of a network partition.
type workload struct {
	t *tester
	// bucket is an ordinary bucket. homeBucket is a linearizable bucket, or "" if the run may not create one.
	bucket, homeBucket string
	pace               *rate.Limiter

	mu          sync.Mutex
	lastName    int
	keys        []*trackedKey
	old         []*trackedKey // keys that were written once and acknowledged, and have not been picked for deletion yet
	registers   [256]*trackedKey
	counters    [4]history.Counter
	allocations []history.Allocation
	contests    []history.Contest
	dots        history.Dots
	samples     []sample
}

// sample records the timing and the outcome of one request.
type sample struct {
	history.Span

	host *host
	hash uint64 // hash of the key for a plain get, put or delete; 0 for other requests
	ok   bool
}

func (t *tester) newWorkload(ctx context.Context) (_ *workload, err error) {
	w := &workload{t: t, bucket: fmt.Sprintf("chaos-%08x", rand.Uint32()), pace: rate.NewLimiter(rate.Limit(t.Rate), 1+t.Rate/50)}
	for i := range w.counters {
		w.counters[i].Name = fmt.Sprintf("counter-%d", i)
	}
	transport, cfg := new(http.Transport), client.Config{Attempts: 1}
	if t.Staging != nil {
		transport, cfg.Token, cfg.AllowTokenOverHTTP = t.Staging.Transport.Clone(), t.Staging.Token, t.Staging.AllowTokenOverHTTP
	}
	transport.DisableKeepAlives, transport.MaxIdleConnsPerHost = false, maxInFlight
	cfg.Transport = workloadTransport{transport}
	for _, h := range t.hosts {
		h.inFlight = make(chan struct{}, maxInFlight)
		h.client, err = client.New([]string{h.url}, cfg)
		if err != nil {
			return nil, err
		}
	}
	if t.Staging != nil && !t.Staging.Homes {
		t.skipped = append(t.skipped, "homes: needs --homes")
		return w, nil
	}
	w.homeBucket = w.bucket + "-homes"
	return w, retry(ctx, func() error {
		_, err := t.hosts[0].client.PutBucket(ctx, w.homeBucket, client.Properties{N: replicas, Home: true})
		if code := client.CodeOf(err); code == kv.CodeNoAccess || code == kv.CodeLacksRole {
			return permanentError{err}
		}
		return err
	})
}

// noIDSuffix marks the keys that are written without a write ID (which nodes use to detect retries). A
// tombstone that has a write ID is kept for four minutes, so only these keys can have their tombstones
// garbage-collected during a short run.
const noIDSuffix = "-bare"

// workloadTransport removes the write ID from requests for keys with noIDSuffix. It also removes Retry-After
// from responses, because the workload must keep testing a node that is not ready, and the client would wait.
type workloadTransport struct{ *http.Transport }

// RoundTrip implements [http.RoundTripper].
func (b workloadTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if strings.Contains(r.URL.RequestURI(), noIDSuffix) {
		r = r.Clone(r.Context())
		r.Header.Del("X-Starling-Write-Id")
		r.Header.Del("X-Starling-Attempt")
	}
	resp, err := b.Transport.RoundTrip(r)
	if err == nil {
		resp.Header.Del("Retry-After")
	}
	return resp, err
}

func (w *workload) setRate(perSecond int) { w.pace.SetLimit(rate.Limit(perSecond)) }

// start starts the load. The returned function stops it, but lets running operations finish, because
// canceling them would make their outcomes unknown.
func (w *workload) start(ctx context.Context) (stop func()) {
	pacing, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		for w.pace.Wait(pacing) == nil {
			if w.t.paused.Load() {
				continue
			}
			h := w.randomHost()
			select {
			case h.inFlight <- struct{}{}:
				running.Go(func() {
					w.runOperation(ctx, h)
					<-h.inFlight
				})
			default: // skip the operation: the node is stuck, and its pending requests are about to fail
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

// randomHost returns a random host whose node is running. If no node is running, it returns any host.
func (w *workload) randomHost() *host {
	order := rand.Perm(len(w.t.hosts))
	for _, i := range order {
		if h := w.t.hosts[i]; h.serving.Load() {
			return h
		}
	}
	return w.t.hosts[order[0]]
}

// timeRequest runs the function request with a timeout, and records its timing and result for the report.
// Canceling ctx does not interrupt the request.
func (w *workload) timeRequest(ctx context.Context, h *host, hash uint64, request func(context.Context) error) (history.Span, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), requestTimeout+time.Second)
	defer cancel()
	span := history.Span{Start: w.t.now()}
	err := request(ctx)
	span.End = w.t.now()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.samples = append(w.samples, sample{span, h, hash, err == nil || client.CodeOf(err) == kv.CodePrecondition})
	return span, err
}

func outcomeOf(err error) history.Outcome {
	switch {
	case err == nil:
		return history.Acknowledged
	case client.OutcomeOf(err) == kv.NotApplied:
		return history.Refused
	}
	return history.Unknown
}

// partitionOf returns the partition of a key with the given hash. The number of partitions must be a power of
// two.
func partitionOf(hash uint64, partitions int) int {
	return int(hash >> (64 - bits.TrailingZeros(uint(partitions))))
}

// runOperation runs one random operation on the node h. It draws a number below 100, and each case below
// covers a range as wide as that operation's percentage.
func (w *workload) runOperation(ctx context.Context, h *host) {
	switch n := rand.IntN(100); {
	case n < 30:
		w.writeNewKey(ctx, h, w.newKey(""))
	case n < 35:
		w.writeNewKey(ctx, h, w.newKey(fmt.Sprintf("set-%d", w.t.now()/time.Minute)))
	case n < 45:
		_ = w.readOld(ctx, h)
	case n < 53:
		w.deleteOld(ctx, h)
	case n < 80:
		w.updateRegister(ctx, h)
	case n < 90:
		_, _ = w.readKey(ctx, h, w.pickRegister(), history.Read{Monotonic: n%2 == 0})
	case n < 94:
		w.incrementCounter(ctx, h)
	case n < 98 && w.homeBucket != "":
		w.allocateNumber(ctx, h)
	default:
		w.runContest(ctx, h)
	}
}

// trackedKey is a key, or a member of a set, together with its history. workload.mu guards the history.
type trackedKey struct {
	history.Key

	set string // name of the set that contains this member; empty for a plain key
}

func (w *workload) keyOf(name string) kv.Key { return kv.Key{Bucket: w.bucket, Name: name} }

// nextName returns an unused key name. Every second name has noIDSuffix. The caller must hold w.mu.
func (w *workload) nextName(prefix string) string {
	if w.lastName++; w.lastName%2 == 0 {
		return prefix + strconv.Itoa(w.lastName) + noIDSuffix
	}
	return prefix + strconv.Itoa(w.lastName)
}

// newKey returns a new key that will be written only once. If set is not empty, it returns a new member of
// that set instead.
func (w *workload) newKey(set string) *trackedKey {
	w.mu.Lock()
	defer w.mu.Unlock()
	k := &trackedKey{history.Key{Name: w.nextName("k")}, set}
	w.keys = append(w.keys, k)
	return k
}

// pickRegister returns a random register, which is a key that many clients overwrite. A few registers are
// hot, so that writes conflict. The others are written rarely and last through many faults.
func (w *workload) pickRegister() *trackedKey {
	at := rand.IntN(len(w.registers))
	if rand.IntN(2) == 0 {
		at %= 4
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if k := w.registers[at]; k == nil || len(k.Writes) == history.MaxWrites {
		w.registers[at] = &trackedKey{Key: history.Key{Name: w.nextName("r"), Register: true}}
		w.keys = append(w.keys, w.registers[at])
	}
	return w.registers[at]
}

// valueOf returns the value for the given write to a key. One value in 16 is large enough that nodes store it
// outside its record.
func valueOf(key kv.Key, write int) []byte {
	unit := fmt.Appendf(nil, "%d %s;", write, key.Name)
	if (key.Hash()+uint64(write))%16 == 0 {
		return bytes.Repeat(unit, 1+kv.InlineLimit/len(unit))
	}
	return bytes.Repeat(unit, 4)
}

// identifyWrites returns the writes that produced the given siblings. It also reports whether any sibling
// differs from every value that the workload writes.
func identifyWrites(key kv.Key, siblings []client.Sibling) (shown history.IDs, garbled bool) {
	for _, s := range siblings {
		text, _, _ := bytes.Cut(s.Data, []byte(" "))
		write, err := strconv.ParseUint(string(text), 10, 8)
		if err != nil || write >= history.MaxWrites || !bytes.Equal(s.Data, valueOf(key, int(write))) {
			garbled = true
			continue
		}
		shown |= history.SingleID(int(write))
	}
	return shown, garbled
}

// readResult holds the writes that a read returned, and the causal context with which a later write replaces
// them.
type readResult struct {
	ids     history.IDs
	context string
}

func (w *workload) hashOf(k *trackedKey) uint64 {
	if k.set != "" {
		return 0
	}
	return w.keyOf(k.Name).Hash()
}

// readKey reads a key with the options in r. If the read succeeds, it fills in the result fields of r and
// adds it to the key's history.
func (w *workload) readKey(ctx context.Context, h *host, k *trackedKey, r history.Read) (s readResult, err error) {
	options := strictRead
	options.Monotonic = r.Monotonic
	r.Span, err = w.timeRequest(ctx, h, w.hashOf(k), func(ctx context.Context) error {
		if k.set != "" {
			has, err := h.client.Set(w.keyOf(k.set)).Has(ctx, k.Name, options)
			if has {
				r.Returned = history.SingleID(0)
			}
			return err
		}
		o, err := h.client.Get(ctx, w.keyOf(k.Name), options)
		if client.IsNotFound(err) {
			o.Context, err = client.ContextOf(err), nil
		}
		s.context = o.Context
		r.Returned, r.Corrupt = identifyWrites(w.keyOf(k.Name), o.Siblings)
		return err
	})
	if err != nil {
		return s, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	k.Reads, s.ids = append(k.Reads, r), r.Returned
	return s, nil
}

// writeKey overwrites or deletes the values in s, the result of an earlier read, and records the outcome in
// the key's history. It does nothing if the history already has the maximum number of writes.
func (w *workload) writeKey(ctx context.Context, h *host, k *trackedKey, s readResult, remove bool) error {
	w.mu.Lock()
	id := len(k.Writes)
	if id == history.MaxWrites {
		w.mu.Unlock()
		return nil
	}
	k.Writes = append(k.Writes, history.Write{Seen: s.ids, Delete: remove})
	w.mu.Unlock()
	options := strictWrite
	options.Context, options.Blind = s.context, s.context == "" && k.set == ""
	span, err := w.timeRequest(ctx, h, w.hashOf(k), func(ctx context.Context) (err error) {
		switch key := w.keyOf(k.Name); {
		case k.set != "" && remove:
			_, err = h.client.Set(w.keyOf(k.set)).Remove(ctx, []string{k.Name}, options)
		case k.set != "":
			_, err = h.client.Set(w.keyOf(k.set)).Add(ctx, []string{k.Name}, options)
		case remove:
			_, err = h.client.Delete(ctx, key, options)
		default:
			_, err = h.client.Put(ctx, key, client.Value{Data: valueOf(key, id)}, options)
		}
		return err
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	k.Writes[id].Span, k.Writes[id].Outcome = span, outcomeOf(err)
	return err
}

// writeNewKey writes k for the first time. If the write is acknowledged, later operations may read or delete
// the key.
func (w *workload) writeNewKey(ctx context.Context, h *host, k *trackedKey) {
	if w.writeKey(ctx, h, k, readResult{}, false) != nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.old = append(w.old, k)
}

// pickOld returns a random write-once key whose write was acknowledged, or nil if there is none. Half of the
// time it picks a recent key. If the argument take is true, later calls do not return that key again.
func (w *workload) pickOld(take bool) *trackedKey {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := len(w.old)
	if n == 0 {
		return nil
	}
	at := n - 1 - rand.IntN([]int{n, min(n, 500)}[rand.IntN(2)])
	k := w.old[at]
	if take {
		w.old[at], w.old = w.old[n-1], w.old[:n-1]
	}
	return k
}

func (w *workload) readOld(ctx context.Context, h *host) (err error) {
	if k := w.pickOld(false); k != nil {
		_, err = w.readKey(ctx, h, k, history.Read{})
	}
	return err
}

// deleteOld deletes a write-once key. The key is never written again, so its tombstone gets
// garbage-collected, which tests that a stale replica cannot bring the value back.
func (w *workload) deleteOld(ctx context.Context, h *host) {
	if k := w.pickOld(true); k != nil {
		if s, err := w.readKey(ctx, h, k, history.Read{}); err == nil && s.ids != 0 {
			_ = w.writeKey(ctx, h, k, s, true) // ignore the error, because writeKey records it in the key's history
		}
	}
}

// updateRegister reads a register, and then overwrites or deletes the values that it has read.
func (w *workload) updateRegister(ctx context.Context, h *host) {
	k := w.pickRegister()
	s, err := w.readKey(ctx, h, k, history.Read{})
	if err != nil {
		return
	}
	err = w.writeKey(ctx, h, k, s, s.ids != 0 && rand.IntN(8) == 0)
	// Check now that no two writes share a dot (a version identifier). The key is overwritten often, so a
	// duplicate would be gone long before the final check.
	if err == nil && h.admin != "" {
		var held struct {
			Record *kvjson.Record `json:"record"`
		}
		if w.t.getJSON(ctx, h.admin+"/replica/"+w.bucket+"/"+k.Name, &held) == nil && held.Record != nil {
			w.observeDots(held.Record)
		}
	}
}

func (w *workload) observeDots(r *kvjson.Record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range r.Siblings {
		if s.Kind == kvjson.KindName(kv.KindValue) || s.Kind == kvjson.KindName(kv.KindTombstone) {
			w.dots.Observe(recordName(r), fmt.Sprintf("%s:%d", s.Dot.Actor, s.Dot.Counter), s.Kind+" "+s.Checksum)
		}
	}
}

func recordName(r *kvjson.Record) string {
	if r.Kind == "" {
		return r.Bucket + "/" + r.Key
	}
	return r.Bucket + "/" + r.Key + " " + r.Kind + " " + r.Item
}

// incrementTimeout limits how long an increment is retried. It is well below the time for which nodes
// remember a write ID, so a retry is never applied twice.
const incrementTimeout = 30 * time.Second

// incrementCounter adds a random amount to a counter. While the outcome is unknown, it retries on other nodes
// with the same write ID, so that the checker can require an exact total.
func (w *workload) incrementCounter(ctx context.Context, h *host) {
	c, by, options := &w.counters[rand.IntN(len(w.counters))], 1+rand.Int64N(9), strictWrite
	options.WriteID = kv.NewWriteID(time.Now(), rand.Uint64)
	outcome := history.Refused
	for end := time.Now().Add(incrementTimeout); ; h = w.randomHost() {
		_, err := w.timeRequest(ctx, h, 0, func(ctx context.Context) error {
			_, err := h.client.Counter(w.keyOf(c.Name)).Add(ctx, by, options)
			return err
		})
		if now := outcomeOf(err); now != history.Refused {
			outcome = now
		}
		if outcome != history.Unknown || time.Now().After(end) || deadline.Sleep(ctx, time.Second/2) != nil {
			break
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	switch c.Increments++; outcome {
	case history.Acknowledged:
		c.Acknowledged += by
	case history.Unknown:
		c.Unknown += by
	case history.Refused:
	}
}

// allocateNumber increments a counter in the linearizable bucket, and records the number that it gets.
func (w *workload) allocateNumber(ctx context.Context, h *host) {
	var number client.Number
	key := kv.Key{Bucket: w.homeBucket, Name: "numbers"}
	span, err := w.timeRequest(ctx, h, 0, func(ctx context.Context) (err error) {
		number, err = h.client.Counter(key).Add(ctx, 1, strictWrite) //nolint:promlinter // this counter is not a Prometheus metric
		return err
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	w.allocations = append(w.allocations, history.Allocation{Span: span, Outcome: outcomeOf(err), Number: number.Whole})
}

// runContest lets three clients compete for one resource concurrently. It picks one of three contests at
// random:
//
//   - Acquire a lock in the ordinary bucket.
//   - Acquire a lock in the linearizable bucket.
//   - Claim a job, by removing it from a set in the linearizable bucket.
func (w *workload) runContest(ctx context.Context, h *host) {
	w.mu.Lock()
	key := w.keyOf(w.nextName("c"))
	w.mu.Unlock()
	c, way := history.Contest{}, rand.IntN(3)
	if c.Home = way > 0 && w.homeBucket != ""; c.Home {
		key.Bucket = w.homeBucket
	}
	c.Name = fmt.Sprintf("the lock %v at %v", key, w.t.now().Round(time.Millisecond))
	take := func(ctx context.Context, h *host) (bool, error) {
		options := strictWrite
		options.Exclusive, options.Blind = true, true
		_, err := h.client.Put(ctx, key, client.Value{Data: []byte(h.name)}, options)
		return err == nil, err
	}
	if c.Home && way == 2 {
		c.Name = strings.Replace(c.Name, "lock", "job", 1)
		jobs, job := kv.Key{Bucket: w.homeBucket, Name: "jobs"}, []string{key.Name}
		if _, err := w.timeRequest(ctx, h, 0, func(ctx context.Context) error {
			_, err := h.client.Set(jobs).Add(ctx, job, strictWrite)
			return err
		}); err != nil {
			return
		}
		take = func(ctx context.Context, h *host) (bool, error) {
			removed, err := h.client.Set(jobs).Remove(ctx, job, strictWrite)
			return removed > 0, err
		}
	}
	var clients sync.WaitGroup
	for range 3 {
		clients.Go(func() { w.enterContest(ctx, &c, take) })
	}
	clients.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.contests = append(w.contests, c)
}

func (w *workload) enterContest(ctx context.Context, c *history.Contest, take func(context.Context, *host) (bool, error)) {
	h, won := w.randomHost(), false
	_, err := w.timeRequest(ctx, h, 0, func(ctx context.Context) (err error) {
		won, err = take(ctx, h)
		return err
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case won:
		c.Won++
	case outcomeOf(err) == history.Unknown:
		c.Unknown++
	case err == nil || client.CodeOf(err) == kv.CodePrecondition:
		c.Lost++
	}
}
