package storage_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/badgerengine"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/vclock"
)

const bulkPartitions = 4

var bulkIndex = index.Definition{ID: 1, Bucket: "bucket", Name: "n", Pointer: "/n", Type: index.String}

// bulkRig loads records into a store, and gives a model store the same records through ordinary writes.
type bulkRig struct {
	t            *testing.T
	store, model *storage.Store
	engine       engine.Engine
	modelEngine  engine.Engine
	random       *rand.Rand
	mint         func() vclock.Actor
	written      map[kv.Slot]bool // by live writes, which win over loaded records
}

func openOn(t *testing.T, e engine.Engine, o storage.Options) *storage.Store {
	t.Helper()
	o.AllowsLarge, o.Indexes = true, func() ([]index.Definition, bool) { return []index.Definition{bulkIndex}, true }
	s, err := storage.Open(e, o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	for _, err := s.FindSecondary(1); err != nil; _, err = s.FindSecondary(1) {
		runtime.Gosched()
	}
	return s
}

func newBulkRig(t *testing.T, e engine.Engine, o storage.Options) *bulkRig {
	t.Helper()
	model := memory.New().Open()
	return &bulkRig{
		t: t, store: openOn(t, e, o), model: openOn(t, model, options(2)), engine: e, modelEngine: model,
		random: rand.New(rand.NewPCG(3, 4)), mint: minter(), written: map[kv.Slot]bool{},
	}
}

// bulkSlot returns the slot of a value, a set member or a sorted set member.
func bulkSlot(i int) kv.Slot {
	key := kv.Key{Bucket: "bucket", Name: fmt.Sprint("key", i)}
	if kind := []kv.ItemKind{0, kv.ItemSet, 0, kv.ItemZSet}[i%4]; kind != 0 {
		key = kv.Key{Bucket: "bucket", Name: fmt.Sprint("key", i%40)}.Of(kind, fmt.Sprint("item", i))
	}
	return kv.Slot{Partition: uint16(key.Hash() % bulkPartitions), Key: key}
}

// newChange returns a record with a small, compressible or large value, or with so many siblings that it is stored in parts.
func (r *bulkRig) newChange(at kv.Slot) (c storage.Change) {
	value, siblings := fmt.Appendf(nil, "%08d", r.random.IntN(1e8)), 1
	switch n := r.random.IntN(200); {
	case at.Key.Kind != 0:
	case n == 0:
		value, siblings = text(r.random.Uint64N(1e9), 4000), 70
	case n < 8:
		value = fmt.Appendf(nil, `{"n": "%s", "more": "%x"}`, value, text(r.random.Uint64N(1e9), []int{2500, 10_000, 150_000}[n%3]))
	case n < 150:
		value = fmt.Appendf(nil, `{"n": "%s", "more": "%s"}`, value, strings.Repeat("some words that compress ", 20))
	}
	for range siblings {
		var dot vclock.Dot
		c.Record.Mine = kv.Mine{}
		c.Record, dot = c.Record.Put(sibling(value), nil, 1, r.mint, time.Time{})
		c.Blobs = append(c.Blobs, kv.Blob{Dot: dot, Data: value})
	}
	c.Record.Mine = kv.Mine{}
	c.Encoded = kv.AppendRecord(nil, c.Record)
	return c
}

func (r *bulkRig) putRecord(s *storage.Store, at kv.Slot, c storage.Change) {
	mustSubmit(r.t, s, at, false, func(kv.Record, uint64) (storage.Change, error) { return c, nil })
}

// writeLive changes some records, fallback copies and metadata in both stores.
func (r *bulkRig) writeLive(count, keyCount int) {
	for range count {
		at := bulkSlot(r.random.IntN(keyCount))
		c := r.newChange(at)
		if r.random.IntN(10) == 0 {
			at.Target = 7
		}
		if at.Target != 0 && r.random.IntN(3) == 0 {
			c = storage.Change{}
		}
		r.written[at] = true
		name, value := fmt.Sprint("meta", r.random.IntN(20)), [][]byte{nil, text(r.random.Uint64N(1e9), 10)}[r.random.IntN(2)]
		for _, s := range []*storage.Store{r.store, r.model} {
			r.putRecord(s, at, c)
			err := storage.Wait(context.Background(), func(done func(error)) error {
				return s.SubmitMeta(name, func([]byte) ([]byte, error) { return value, nil }, false, done)
			})
			if err != nil {
				r.t.Fatal(err)
			}
		}
	}
}

// load adds records in two streams. The model gets those that no live write has replaced.
func (r *bulkRig) load(keyCount int) (*storage.BulkLoad, error) {
	l, err := r.store.BeginBulkLoad(uint64(keyCount))
	if err != nil {
		return nil, err
	}
	r.t.Cleanup(func() { _ = l.Close() })
	slots := make([]kv.Slot, keyCount)
	for i := range slots {
		slots[i] = bulkSlot(i)
	}
	slices.SortFunc(slots, func(a, b kv.Slot) int { return bytes.Compare(keys.SlotAddress(a).Bytes(), keys.SlotAddress(b).Bytes()) })
	writers := []*storage.BulkWriter{l.NewWriter(), l.NewWriter()}
	for _, at := range slots {
		c := r.newChange(at)
		if err == nil {
			err = writers[at.Partition/2].AddPage(at.Partition, []storage.BulkRecord{{Key: at.Key, Change: c}})
		}
		if !r.written[at] {
			r.putRecord(r.model, at, c)
		}
	}
	return l, errors.Join(err, writers[0].Close(), writers[1].Close())
}

// describeEntries returns the entries that must not depend on how the records were written.
func describeEntries(t *testing.T, e engine.Engine) map[string]string {
	t.Helper()
	found := map[string]string{}
	err := e.Scan(nil, nil, func(key, envelope []byte) error {
		payload, _, err := keys.UnsealEntry(e, key, envelope)
		switch key[0] {
		case 'r', 'h':
			found[string(key)] = string(kv.Canonical(payload))
		case 'c':
			found[string(key)] = ""
		case 'p':
			found["parts"] += "."
		case 'b', 'e', 'm', 'n', 'v', 'w', 'z':
			found[string(key)] = string(payload)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

// checkedKeys is the number of keys that checkEqual reads.
const checkedKeys = 4000

func (r *bulkRig) checkEqual(s *storage.Store, e engine.Engine) {
	r.t.Helper()
	got, want := describeEntries(r.t, e), describeEntries(r.t, r.modelEngine)
	if !maps.Equal(got, want) {
		maps.DeleteFunc(want, func(key, value string) bool { found, ok := got[key]; return ok && found == value })
		r.t.Fatalf("the store has %d entries; these differ from the model's: %.300q", len(got), slices.Sorted(maps.Keys(want)))
	}
	if entries, _, err := s.ScanEntries(index.Range{ID: 1}, 10); len(entries) != 10 {
		r.t.Errorf("the secondary index returns %d entries, and %v", len(entries), err)
	}
	for p := range uint16(bulkPartitions) {
		if s.Tree(p, 0) != r.model.Tree(p, 0) {
			r.t.Errorf("the tree of partition %d differs", p)
		}
	}
	for i := range checkedKeys { // these reads pass the Bloom filters and the cache
		at := bulkSlot(i)
		if record := mustGet(r.t, s, at); record.Hash() != mustGet(r.t, r.model, at).Hash() {
			r.t.Fatalf("%v differs", at.Key)
		}
		if own := (kv.Slot{Partition: at.Partition, Key: at.Key.Own()}); at.Key.Kind != 0 {
			items, err := s.ItemsOf(own, at.Key.Kind)
			if model, _ := r.model.ItemsOf(own, at.Key.Kind); err != nil || items != model {
				r.t.Fatalf("the items of %v are %+v (%v), want %+v", own.Key, items, err, model)
			}
		}
	}
}

// finishUnderWrites keeps writing until the load has finished. At its first checks, the load waits for some writes, which a busy
// machine might otherwise delay until the end. The last check must not wait, because it runs in the commit goroutine.
func (r *bulkRig) finishUnderWrites(l *storage.BulkLoad, keyCount, waits int) {
	r.t.Helper()
	finished, turn := make(chan error, 1), make(chan struct{})
	check := func() error {
		if waits--; waits >= 0 {
			turn <- struct{}{}
			<-turn
		}
		return nil
	}
	go func() { finished <- l.Finish(check) }()
	for {
		select {
		case <-turn:
			r.writeLive(30, keyCount)
			turn <- struct{}{}
		case err := <-finished:
			if err != nil {
				r.t.Fatal(err)
			}
			return
		default:
			r.writeLive(1, keyCount)
		}
	}
}

func TestBulkLoadEqualsOrdinaryWrites(t *testing.T) {
	const loaded, all = 3000, checkedKeys
	disk := memory.New()
	o := options(1)
	o.Cache, o.JournalLen = new(memory.Cache), 16
	r := newBulkRig(t, disk.Open(), o)
	r.writeLive(1500, all)
	l, err := r.load(loaded)
	if err != nil {
		t.Fatal(err)
	}
	for i := range loaded {
		if at := bulkSlot(i); !r.written[at] && !mustGet(t, r.store, at).Absent() {
			t.Fatalf("%v is visible before the load has finished", at.Key)
		}
	}
	before := r.store.UnreportedChanges()
	r.finishUnderWrites(l, all, 3)
	if r.store.UnreportedChanges() == before {
		t.Error("the quota totals would miss the loaded records")
	}
	r.writeLive(200, all)
	r.checkEqual(r.store, r.engine)

	mustSubmit(t, r.store, bulkSlot(0), true, noChange)
	disk.Crash(memory.LoseAll)
	reopened := disk.Open()
	r.checkEqual(openOn(t, reopened, options(5)), reopened)
}

func openBadgerIn(t *testing.T, path string) engine.Engine {
	t.Helper()
	dir, err := datadir.Open(path, "n1", func() uint64 { return 1 })
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = dir.Close() })
	e, err := badgerengine.OpenReplaceable(dir, badgerengine.Options{MemTableSize: 8 << 20})
	if err != nil {
		t.Fatal(err)
	}
	e.(engine.Compressor).EnableCompression() //nolint:errcheck,forcetypeassert // a panic fails the test
	return e
}

// copyDir returns what a kill of the process would leave.
func copyDir(t *testing.T, path string) string {
	t.Helper()
	copied := t.TempDir()
	if err := os.CopyFS(copied, os.DirFS(path)); err != nil {
		t.Fatal(err)
	}
	return copied
}

func TestBulkLoadOnDisk(t *testing.T) {
	const loaded, all = 3000, checkedKeys
	path := t.TempDir()
	r := newBulkRig(t, openBadgerIn(t, path), options(1))
	r.writeLive(300, all)
	own := describeEntries(t, r.engine)
	l, err := r.load(loaded)
	if err != nil {
		t.Fatal(err)
	}
	killed := copyDir(t, path)
	e := openBadgerIn(t, killed)
	if _, err := os.Stat(filepath.Join(killed, "engine.2")); err == nil || !maps.Equal(describeEntries(t, e), own) {
		t.Error("after a kill in the load, the store must have only its own entries, and the load's files must be gone")
	}
	_ = e.Close()

	r.finishUnderWrites(l, all, 0)
	r.writeLive(50, all)
	states := append(make([]string, 0, 3), copyDir(t, path)) // with both engines
	if err := errors.Join(l.Close(), r.store.CheckPresence()); err != nil {
		t.Fatal(err)
	}
	r.checkEqual(r.store, r.engine)
	for _, pattern := range []string{"engine.2/DICTIONARY-*", "engine.2/blobs/*"} {
		if found, _ := filepath.Glob(filepath.Join(path, pattern)); len(found) == 0 {
			t.Errorf("no file matches %s", pattern)
		}
	}
	renamed := copyDir(t, path) // a start has renamed the folder, but has not changed the marker
	if err := os.Rename(filepath.Join(renamed, "engine.2"), filepath.Join(renamed, "engine")); err != nil {
		t.Fatal(err)
	}
	states = append(states, renamed, copyDir(t, path))
	if err := r.store.Close(); err != nil {
		t.Fatal(err)
	}
	if marker, _ := os.ReadFile(filepath.Join(path, "STARLING")); !bytes.Contains(marker, []byte(`"format": 3`)) {
		t.Errorf("after a clean shutdown, release 0.8 must accept the marker, which is %s", marker)
	}
	for _, state := range append(states, copyDir(t, path)) {
		e := openBadgerIn(t, state)
		s := openOn(t, e, options(5))
		if r.checkEqual(s, e); s.Stats().Rebuilt != 0 {
			t.Error("the start had to rebuild Merkle leaves")
		}
		if _, err := os.Stat(filepath.Join(state, "engine.2")); s.Close() != nil || err == nil {
			t.Error("the start has left the second folder")
		}
	}
}

func TestBulkLoadIsReportedToWatchers(t *testing.T) {
	r := newBulkRig(t, memory.New().Open(), options(1))
	if err := r.store.EnableWatch(); err != nil {
		t.Fatal(err)
	}
	l, err := r.load(40)
	_, _, _, watchErr := r.store.Changes(t.Context(), "bucket", 0) //nolint:dogsled // the call only starts the feed
	r.writeLive(100, 400)
	since, floor := r.store.Sequence(), r.store.Floor()
	if err := errors.Join(err, watchErr, l.Finish(func() error { return nil })); err != nil {
		t.Fatal(err)
	}
	if r.store.Floor() != floor {
		t.Error("the floor has risen, which resets watchers once all replicas of a partition are new")
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if _, until, complete, _ := r.store.Changes(ended, "bucket", since); complete || until <= since {
		t.Errorf("the log claims to have all changes up to %d, without the loaded records", until)
	}
	missed := map[kv.Key]bool{}
	for i := range 40 {
		if !r.written[bulkSlot(i)] { // the watcher has passed the live writes
			missed[bulkSlot(i).Key] = true
		}
	}
	for p := range uint16(bulkPartitions) {
		for _, leaf := range r.store.ChangedLeaves(p, 0, since) {
			if err := r.store.ScanChanges(p, leaf, "bucket", "", since, func(n kv.News) error { delete(missed, n.Key); return nil }); err != nil {
				t.Fatal(err)
			}
		}
	}
	if len(missed) > 0 {
		t.Errorf("a watcher misses %d loaded records", len(missed))
	}
}

func TestFailedBulkLoadLeavesTheStore(t *testing.T) {
	errStop := errors.New("stop")
	cases := map[string]struct {
		want   error
		finish func(*bulkRig, *memory.Disk, *storage.BulkLoad) error
	}{
		"a hidden record": {storage.ErrLeafMismatch, func(r *bulkRig, _ *memory.Disk, l *storage.BulkLoad) error {
			at := bulkSlot(1000)
			r.putRecord(r.store, at, r.newChange(bulkSlot(1)))
			var b engine.Batch
			b.Delete(keys.SlotAddress(at).Bytes())
			return errors.Join(r.engine.Commit(&b, true), l.Finish(func() error { return nil }))
		}},
		"a full disk": {storage.ErrDiskFull, func(_ *bulkRig, d *memory.Disk, l *storage.BulkLoad) error {
			d.SetCapacity(1)
			return l.Finish(func() error { return nil })
		}},
		"the last check": {errStop, func(_ *bulkRig, _ *memory.Disk, l *storage.BulkLoad) error {
			checks := []error{nil, nil, errStop} // by the loader, before the only step, and before the switch
			return l.Finish(func() (err error) { err, checks = checks[0], checks[1:]; return err })
		}},
		"an undecided switch": {storage.ErrFailed, func(r *bulkRig, d *memory.Disk, l *storage.BulkLoad) error {
			mustSubmit(r.t, r.store, bulkSlot(0), true, noChange)
			d.FailSync(1, errStop)
			return l.Finish(func() error { return nil })
		}},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			disk, o := memory.New(), options(1)
			o.Free, o.LowWater = disk.Free, 1000
			r := newBulkRig(t, disk.Open(), o)
			l, err := r.load(40)
			if err != nil {
				t.Fatal(err)
			}
			wantError(t, "the load", c.finish(r, disk, l), c.want)
			if !mustGet(t, r.store, bulkSlot(0)).Absent() {
				t.Error("a loaded record is visible")
			}
		})
	}
}

func TestBulkLoadChecksTheSpaceEarly(t *testing.T) {
	// The first records have 1 MiB each. They say little about a million records, which may still fit.
	for records, wantAdded := range map[uint64]uint16{200: 16, 1_000_000: 30} {
		o := options(1)
		o.Free = func() (uint64, error) { return 100 << 20, nil }
		l, err := openOn(t, memory.New().Open(), o).BeginBulkLoad(records)
		if err != nil {
			t.Fatal(err)
		}
		w, mint, value, added := l.NewWriter(), minter(), text(1, 1<<20), uint16(0)
		for ; err == nil && added < 30; added++ {
			c, _ := put(mint, value, replaceNone)(kv.Record{}, 1)
			err = w.AddPage(added, []storage.BulkRecord{{Key: slot("key").Key, Change: c}})
		}
		if added != wantAdded || added < 30 && !strings.Contains(fmt.Sprint(err), "needs 184 MiB, but 100 MiB are free") {
			t.Errorf("after %d of %d records: %v", added, records, err)
		}
	}
}

func TestForcedCompactionEndsABulkLoad(t *testing.T) {
	r := newBulkRig(t, openBadgerIn(t, t.TempDir()), options(1))
	l, err := r.load(40)
	if err != nil {
		t.Fatal(err)
	}
	r.engine.(engine.Compacter).StartCompaction(true) //nolint:errcheck,forcetypeassert // a panic fails the test
	wantError(t, "the load", l.Finish(func() error { return nil }), engine.ErrErased)
}
