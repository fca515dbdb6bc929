package sim

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/scan"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/vclock"
)

// TestQueries checks paged queries of a secondary index against the history of writes, under random faults, layout changes,
// builds and restores. The flags -sim.seed, -sim.from, -sim.seeds and -sim.log work as for TestSim.
func TestQueries(t *testing.T) {
	first, count := *fromFlag, cmp.Or(*seedsFlag, runCount(uint64(len(queriedBuckets)), 60))
	if *seedFlag >= 0 {
		first, count = uint64(*seedFlag), 1
	}
	var queries, required int
	for seed := first; seed < first+count; seed++ {
		r := runQueries(t, seed)
		queries, required = queries+r.queries, required+r.required
		if len(r.violations) > 0 {
			t.Fatalf("broken: seed %d, bucket %s: %v\nfaults: %v\nreplay it with -sim.seed=%[1]d", seed, r.index.Bucket, r.violations, r.plan.Faults)
		}
	}
	if t.Logf("figure: %d seeds, %d complete queries, %d required rows", count, queries, required); required == 0 {
		t.Error("broken: no query had to return a row")
	}
}

// Consecutive seeds take these buckets in turn.
var queriedBuckets = []struct {
	name     string
	change   bucket.Change
	perGroup bool
}{
	{"siblings", bucket.Change{}, false},
	{"lww~tag", bucket.Change{Policy: bucket.LWW}, true},
	{"homes", bucket.Change{Policy: bucket.LWW, Home: true}, false},
	{"homes~one", bucket.Change{Policy: bucket.LWW, Home: true}, false},
	{"homes~tag", bucket.Change{Policy: bucket.LWW, Home: true}, true},
	{"homes~slot", bucket.Change{Policy: bucket.LWW, Home: true}, false},
}

const (
	queryRunTime = 8 * time.Second
	never        = time.Duration(math.MaxInt64 / 2)
	// expirySlack allows for the differences between the nodes' clocks.
	expirySlack = 300 * time.Millisecond
)

// queryRun is one run of TestQueries. Only the scheduler's goroutine uses it.
type queryRun struct {
	*world

	rng       *rand.Rand
	index     index.Definition
	isLWW     bool
	documents []*queriedKey
	isOver    bool
	lastID    int

	queries, required int
}

// queriedKey has one writer.
type queriedKey struct {
	key     kv.Key
	context vclock.Token
	writes  []*documentWrite // without those that were certainly not applied
}

type documentWrite struct {
	values       []string // none for a delete
	began, acked time.Duration
	ttl          time.Duration
	dot          vclock.Dot
	seen         vclock.Clock // nil if the write replaces all earlier ones
}

func drawQueryPlan(seed uint64, rng *rand.Rand) plan.Plan {
	p := plan.Plan{Seed: seed, Nodes: pickOne(rng, 3, 3, 4, 5), Repairs: core.RepairOptions{
		Exchange: 20 * time.Second, ReapEvery: 3 * time.Second, Reap: reap.Rules{After: time.Second, Skew: time.Second, IDMemory: plan.IDMemory},
	}}
	addFault := func(kinds ...plan.FaultKind) {
		f := plan.Fault{
			Kind: pickOne(rng, kinds...), Node: rng.IntN(p.Nodes), Size: rng.Float64(), Seed: rng.Uint64(),
			At: time.Second + drawDuration(rng, queryRunTime*3/4), For: drawDuration(rng, 3*time.Second),
		}
		if f.Other = (f.Node + 1 + rng.IntN(p.Nodes-1)) % p.Nodes; f.Kind == plan.Join {
			f.Node = p.Nodes
		}
		p.Faults = append(p.Faults, f)
	}
	for range 2 + rng.IntN(4) {
		addFault(plan.Cut, plan.Cut, plan.CutOneWay, plan.Isolate, plan.Isolate, plan.Flap, plan.Lag, plan.MessageLoss, plan.Duplication,
			plan.Kill, plan.PowerCut, plan.Pause, plan.SlowDisk, plan.FullDisk)
	}
	addFault(plan.Join, plan.Join, plan.Leave, plan.Wipe, plan.BitRot, plan.Blackout) // a quorum write need not survive two lost copies
	return p
}

func runQueries(t *testing.T, seed uint64) *queryRun {
	t.Helper()
	b := queriedBuckets[seed%uint64(len(queriedBuckets))]
	r := &queryRun{rng: random.NewRand(seed, random.SaltQueries), isLWW: b.change.Policy == bucket.LWW}
	r.index = index.Definition{Bucket: b.name, Name: "tags", Pointer: "/tags", Type: index.String, PerGroup: b.perGroup}
	directPlan(t, drawQueryPlan(seed, r.rng), func(_ *testing.T, w *world, d director) {
		r.world = w
		d.runStep("create the bucket", func(ctx context.Context) error {
			_, err := w.machines[0].process.PutBucket(ctx, b.name, b.change)
			return err
		})
		w.zero = w.sched.Now()
		for _, f := range w.plan.Faults {
			w.scheduleFault(f)
		}
		for i := range 12 {
			r.scheduleWrite(r.addKey(fmt.Sprintf("{%d}/%d", i%2, i)))
		}
		r.scheduleWithin(queryRunTime/4, r.createIndex)
		r.scheduleQuery()
		r.scheduleQuery()
		w.wait(queryRunTime / 2)
		old := r.copyRecords()
		w.wait(queryRunTime / 2)
		if r.isOver = true; w.healCluster() {
			r.checkRestore(old)
		}
	})
	return r
}

func (r *queryRun) addKey(name string) *queriedKey {
	r.documents = append(r.documents, &queriedKey{key: kv.Key{Bucket: r.index.Bucket, Name: name}})
	return r.documents[len(r.documents)-1]
}

func (r *queryRun) scheduleWithin(limit time.Duration, do func()) {
	r.lastID++
	r.sched.Schedule(r.sched.Now()+drawDuration(r.rng, limit), "query event "+strconv.Itoa(r.lastID), do)
}

// callNode runs request at a random node on another goroutine, and then finish on the scheduler's.
func (r *queryRun) callNode(request func(context.Context, *process) error, finish func(error)) {
	m := pickOne(r.rng, r.members()...)
	p := m.process
	if p == nil {
		finish(&kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied})
		return
	}
	r.lastID++
	name := "query call " + strconv.Itoa(r.lastID)
	r.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		err := request(ctx, p)
		r.sched.Post(name, func(uint64) {
			if m.process != p {
				err = errConnectionLost
			}
			finish(err)
		})
	})
}

func createIndex(ctx context.Context, p *process, d index.Definition) error {
	_, err := p.BucketAdmin().(admin.Indexes).CreateIndex(ctx, d) //nolint:errcheck,forcetypeassert // a panic fails the test
	return err
}

func (r *queryRun) createIndex() {
	r.callNode(func(ctx context.Context, p *process) error { return createIndex(ctx, p, r.index) }, func(error) {
		// The node may have left the cluster, or may lose its disk before it has told the others.
		if slices.ContainsFunc(r.members(), func(m *machine) bool { return m.process == nil || len(m.process.Buckets().Indexes()) == 0 }) {
			r.scheduleWithin(200*time.Millisecond, r.createIndex)
		}
	})
}

func (r *queryRun) drawValue() string { return string(rune('a' + r.rng.IntN(5))) }

func formatDocument(padding int, values ...string) []byte {
	return fmt.Appendf(nil, `{"tags": [%q, %q], "padding": "%*s"}`, values[0], values[len(values)-1], padding, "")
}

func (r *queryRun) scheduleWrite(k *queriedKey) {
	r.scheduleWithin(pickOne(r.rng, 50*time.Millisecond, 3*time.Second), func() {
		if r.isOver {
			return
		}
		w, put := &documentWrite{began: r.sched.Now(), acked: never, ttl: never}, coordinator.Put{Key: k.key, Overwrite: r.isLWW}
		if put.Tombstone = len(k.context.Seen) > 0 && r.rng.IntN(5) == 0; !put.Tombstone {
			w.values = []string{r.drawValue(), r.drawValue()}[:1+r.rng.IntN(2)]
			put.Value = formatDocument(pickOne(r.rng, 0, 0, kv.InlineLimit), w.values...)
		}
		if !put.Tombstone && r.rng.IntN(5) == 0 {
			w.ttl, put.TTL = time.Second, time.Second
		}
		if k.writes = append(k.writes, w); !r.isLWW {
			put.Token, w.seen = k.context, append(vclock.Clock{}, k.context.Seen...)
		}
		var done coordinator.PutResult
		r.callNode(func(ctx context.Context, p *process) (err error) {
			done, err = p.Coordinator().Put(ctx, put)
			return err
		}, func(err error) {
			r.sched.Tracef("write %s: %v, ttl %v: %v", k.key.Name, w.values, put.TTL, err)
			if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.NotApplied {
				k.writes = without(k.writes, w)
			} else if err == nil {
				w.acked, w.dot, k.context = r.sched.Now(), done.Dot, done.Token
			}
			r.scheduleWrite(k)
		})
	})
}

func (r *queryRun) drawQuery() coordinator.List {
	l := coordinator.List{
		Bucket: r.index.Bucket, Index: &coordinator.IndexQuery{Name: r.index.Name}, Limit: pickOne(r.rng, 1, 2, 3, 100),
		Reverse: r.rng.IntN(2) == 0, Detail: pickOne(r.rng, message.DetailNames, coordinator.DetailValues), ConfirmAbsence: true,
	}
	if r.index.PerGroup {
		l.Index.Group = strconv.Itoa(r.rng.IntN(2))
	}
	switch a, b := r.drawValue(), r.drawValue(); r.rng.IntN(3) {
	case 0:
		l.Index.Equals = &a
	case 1:
		l.Start, l.End = min(a, b), max(a, b)
	}
	return l
}

func (r *queryRun) scheduleQuery() {
	r.scheduleWithin(100*time.Millisecond, func() {
		if !r.isOver {
			r.runQuery(r.drawQuery(), func(error) { r.scheduleQuery() })
		}
	})
}

// runQuery reads all pages, each at a random node, and checks them. It gives up at the first error.
func (r *queryRun) runQuery(l coordinator.List, finish func(error)) {
	began, rows := r.sched.Now(), []string(nil)
	var readPage func()
	readPage = func() {
		var page scan.Page[string]
		r.callNode(func(ctx context.Context, p *process) (err error) {
			page, err = readQueryPage(ctx, p, l)
			return err
		}, func(err error) {
			if rows, l.After = append(rows, page.Keys...), page.Next; err == nil && page.Next != "" {
				readPage()
				return
			}
			if r.sched.Tracef("query since %v: %q: %v", began, rows, err); err == nil {
				r.checkRows(&l, rows, began)
			}
			finish(err)
		})
	}
	readPage()
}

// readQueryPage returns the positions of a page's rows.
func readQueryPage(ctx context.Context, p *process, l coordinator.List) (scan.Page[string], error) {
	request := scan.Request{List: l, Memory: unlimitedMemory{}, TakeRate: func(n int) int { return n }}
	page, err := scan.Read(ctx, p.Coordinator(), request, func(ctx context.Context, k *scan.Key) (string, error) {
		if l.Detail == coordinator.DetailValues {
			if got, err := k.Get(ctx); err != nil || len(got.Values) == 0 {
				return "", err
			} else if !k.Match.IsShownBy(&got) {
				return index.Position("values that do not match", k.Name), nil
			}
		}
		cursor, err := base64.RawURLEncoding.DecodeString(k.Cursor())
		return string(cursor[8:]), err
	})
	page.Keys = slices.DeleteFunc(page.Keys, func(position string) bool { return position == "" })
	return page, err
}

// checkRows requires every value that was visible during the whole query, and allows only those that may have been visible.
func (r *queryRun) checkRows(l *coordinator.List, rows []string, began time.Duration) {
	if l.Reverse {
		slices.Reverse(rows)
	}
	if r.queries++; !slices.IsSorted(rows) || len(slices.Compact(slices.Clone(rows))) < len(rows) {
		r.violatef("query", "rows are out of order or repeated: %q", rows)
	}
	allowed := make(map[string]bool)
	for _, k := range r.documents {
		group, _ := r.index.GroupOf(k.key.Name)
		for i, w := range k.writes {
			for _, v := range w.values {
				if group != l.Index.Group || v < l.Start || (l.End != "" && v >= l.End) || (l.Index.Equals != nil && v != *l.Index.Equals) {
					continue
				}
				position := index.Position(index.Value(v), k.key.Name)
				if allowed[position] = allowed[position] || k.mayShow(i, began); !r.mustShow(k, i, began) {
					continue
				}
				if r.required++; !slices.Contains(rows, position) {
					r.violatef("query", "the query from %v to %v misses %q, acknowledged at %v: %q", began, r.sched.Now(), position, w.acked, rows)
				}
			}
		}
	}
	if i := slices.IndexFunc(rows, func(position string) bool { return !allowed[position] }); i >= 0 {
		r.violatef("query", "the query from %v to %v has the wrong row %q", began, r.sched.Now(), rows[i])
	}
}

// mayShow reports whether write i may still be visible at the given time. One with an unknown outcome can take effect at any time.
func (k *queriedKey) mayShow(i int, at time.Duration) bool {
	w := k.writes[i]
	isReplaced := slices.ContainsFunc(k.writes[i+1:], func(later *documentWrite) bool {
		return later.acked < at && (later.seen == nil || later.seen.Counter(w.dot.Actor) >= w.dot.Counter)
	})
	return w.acked == never || (!isReplaced && at-expirySlack < w.acked+w.ttl)
}

// mustShow reports whether write i has certainly been visible from the given time until now.
func (r *queryRun) mustShow(k *queriedKey, i int, since time.Duration) bool {
	w := k.writes[i]
	mayBeHidden := r.isLWW && slices.ContainsFunc(k.writes, func(other *documentWrite) bool { return other.acked == never })
	return w.acked < since && i == len(k.writes)-1 && !mayBeHidden && r.sched.Now()+expirySlack < w.began+w.ttl
}

// copyRecords returns the small records of the running nodes, as a backup would.
func (r *queryRun) copyRecords() (all []admin.BackupRecord) {
	for _, k := range r.documents {
		slot, m := kv.Slot{Partition: uint16(r.view.Partition(k.key.Hash())), Key: k.key}, r.ownersOf(k.key, 1)[0]
		if m.process == nil || !m.process.IsAdmitted() || !m.isInSync() {
			continue
		}
		saved := admin.BackupRecord{Key: k.key, Reap: m.process.Replica().StoredReapNumber(slot.Partition)}
		saved.Record, _ = m.process.Store().Get(slot) // a damaged record is left out
		if saved.Record.Mine = (kv.Mine{}); len(saved.Record.Live) == 1 && !saved.Record.Live[0].Value.External {
			all = append(all, saved)
		}
	}
	return all
}

// checkRestore restores records from the middle of the run, which must bring no row back, and a record that the cluster has never
// had, which must become a row. A healed cluster must serve every query.
func (r *queryRun) checkRestore(old []admin.BackupRecord) {
	r.announceRestore(false)
	for _, saved := range old {
		r.restoreRecord(r.ownersOf(saved.Key, 1)[0], saved)
	}
	k := r.addKey("{0}/restored")
	k.writes = []*documentWrite{{values: []string{"a"}, ttl: never}}
	m := r.ownersOf(k.key, 1)[0]
	number := m.process.Replica().ReapNumber(uint16(m.process.PartitionOf(k.key)))
	r.restoreRecord(m, admin.BackupRecord{Key: k.key, Record: addDocument(kv.Record{}, 1, "a"), Reap: number})
	r.announceRestore(true)
	for range 6 {
		l, isDone := r.drawQuery(), false
		r.runQuery(l, func(err error) {
			if isDone = true; err != nil {
				r.violatef("query", "a healed cluster fails a query: %v", err)
			}
		})
		r.sched.Run(func() bool { return isDone })
	}
}

// addDocument returns r with another sibling, written by the given actor, whose indexed value is v.
func addDocument(r kv.Record, actor vclock.Actor, v string) kv.Record {
	s := kv.ValueOf(formatDocument(0, v))
	s.N, s.Stamp = 3, kv.Instant(time.Now().UnixMilli())+kv.HLC(actor)
	r, _ = r.Put(s, nil, 1, func() vclock.Actor { return 1<<40 + actor }, time.Time{})
	r.Mine = kv.Mine{}
	return r
}
