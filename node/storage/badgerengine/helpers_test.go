package badgerengine

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/dev/sampledata"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/vclock"
)

// disk is a data directory for tests. It simulates a kill by continuing with a copy of the files, taken while
// the engine is open.
type disk struct {
	path  string
	blobs bool // whether engines on this disk keep large values in blob files, whatever the store's schema
	live  *engineWithDir
}

func (d *disk) Open(tb testing.TB) engine.Engine {
	tb.Helper()
	e, err := d.openWith(smallOptions)
	if err != nil {
		tb.Fatal(err)
	}
	return e
}

// lastEngine returns the concrete engine that was most recently opened on d.
func (d *disk) lastEngine(tb testing.TB) *badgerEngine {
	tb.Helper()
	e, ok := d.live.Checker.(*badgerEngine)
	if !ok {
		tb.Fatalf("engine of type %T", d.live.Checker)
	}
	return e
}

func (d *disk) openWith(o Options) (engine.Engine, error) {
	dir, err := datadir.Open(d.path, "node", func() uint64 { return 1 })
	if err != nil {
		return nil, err
	}
	e, err := Open(dir, o)
	if err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	checker, ok := e.(engine.Checker)
	if !ok {
		return nil, fmt.Errorf("engine of type %T", e)
	}
	if keeper, ok := e.(engine.BlobKeeper); ok && d.blobs {
		keeper.EnableBlobFiles()
	}
	if compressor, ok := e.(engine.Compressor); ok {
		compressor.EnableCompression()
	}
	d.live = &engineWithDir{Checker: checker, dir: dir}
	return d.live, nil
}

func (d *disk) Kill(tb testing.TB) {
	tb.Helper()
	d.waitForFlush(tb)
	snapshot := filepath.Join(tb.TempDir(), "data")
	if err := os.CopyFS(snapshot, os.DirFS(d.path)); err != nil {
		tb.Fatal(err)
	}
	if err := d.live.Close(); err != nil {
		tb.Fatal(err)
	}
	d.path = snapshot
}

// waitForFlush waits until badger has flushed the logs that it found at startup, so that the files do not
// change while they are being copied.
func (d *disk) waitForFlush(tb testing.TB) {
	tb.Helper()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for range 2000 {
		if d.countFiles(tb, "*"+logSuffix) == 1 {
			return
		}
		<-tick.C
	}
	tb.Fatal("badger does not flush its logs")
}

// enginePath returns the path of the named file in the engine's directory.
func (d *disk) enginePath(name string) string { return filepath.Join(d.path, "engine", name) }

func (d *disk) expectOpenError(tb testing.TB, what string, kind error, words ...string) {
	tb.Helper()
	tables := d.countFiles(tb, "*"+tableSuffix)
	e, err := d.openWith(smallOptions)
	if err == nil {
		tb.Errorf("%s: Open succeeded, want an error", what)
		_ = e.Close()
		return
	}
	if !errors.Is(err, kind) {
		tb.Errorf("%s: %v, want %v", what, err, kind)
	}
	for _, w := range append(words, "keep the data directory") {
		if !strings.Contains(err.Error(), w) {
			tb.Errorf("%s: error %q does not contain %q", what, err, w)
		}
	}
	if left := d.countFiles(tb, "*"+tableSuffix); left != tables {
		tb.Errorf("%s: %d of %d tables are left after the refusal", what, left, tables)
	}
}

func (d *disk) countFiles(tb testing.TB, pattern string) int {
	tb.Helper()
	files, err := filepath.Glob(d.enginePath(pattern))
	if err != nil {
		tb.Fatal(err)
	}
	return len(files)
}

// engineWithDir is an engine whose Close also closes its data directory.
type engineWithDir struct {
	engine.Checker
	dir *datadir.Dir
}

func (o *engineWithDir) Close() error { return errors.Join(o.Checker.Close(), o.dir.Close()) }

// smallOptions use the smallest memtables, so that tests soon cause log rotations, flushes and compactions.
var smallOptions = Options{MemTableSize: minMemTable}

func newDisk(tb testing.TB) *disk {
	tb.Helper()
	return &disk{path: filepath.Join(tb.TempDir(), "data")}
}

func openStore(tb testing.TB, d *disk) *storage.Store {
	tb.Helper()
	s, err := storage.Open(d.Open(tb), testOptions())
	if err != nil {
		tb.Fatal(err)
	}
	return s
}

func closeStore(tb testing.TB, s *storage.Store) {
	tb.Helper()
	if err := s.Close(); err != nil {
		tb.Fatal(err)
	}
}

// fillStore writes the test records with the numbers in [from, to), and syncs the last write.
func fillStore(tb testing.TB, s *storage.Store, from, to uint64) {
	tb.Helper()
	for n := from; n < to; n++ {
		if err := submitWrite(s, n, n == to-1); err != nil {
			tb.Fatalf("write %d: %v", n, err)
		}
	}
}

func verifyWrites(tb testing.TB, s *storage.Store, writes uint64) {
	tb.Helper()
	for n := range writes {
		if err := readBack(s, n); err != nil {
			tb.Fatalf("write %d: %v", n, err)
		}
	}
}

// newFilledDisk returns a cleanly closed disk that holds 600 writes in several tables.
func newFilledDisk(t *testing.T) *disk {
	t.Helper()
	d := newDisk(t)
	for i := range uint64(3) {
		s := openStore(t, d)
		fillStore(t, s, i*200, (i+1)*200)
		closeStore(t, s)
	}
	return d
}

func testOptions() storage.Options {
	random := rand.New(rand.NewPCG(uint64(time.Now().UnixNano()), 0))
	return storage.Options{Random: random.Uint64, Now: time.Now, JournalLen: 64}
}

// testValue returns the value of the n-th test record. Every 50th value is large enough to be stored outside
// its record. Two thirds of the others can be compressed.
func testValue(n uint64) []byte {
	size := 100 + n%900
	if n%50 == 0 {
		size = 300 << 10
	}
	b := make([]byte, size)
	source := rand.NewChaCha8([32]byte(fmt.Appendf(nil, "%032d", n)))
	_, _ = source.Read(b)
	if n%3 != 0 {
		copy(b, sampledata.AppendOrder(nil, int64(n)))
	}
	return b
}

// testPartitions is the number of partitions over which the test records are spread.
const testPartitions = 7

func testSlot(n uint64) kv.Slot {
	return kv.Slot{Partition: uint16(n % testPartitions), Key: kv.Key{Bucket: "b", Name: strconv.FormatUint(n, 10)}}
}

// testUpdate returns an update that writes the n-th test record.
func testUpdate(n uint64, sync bool, done func(error)) storage.Update {
	value := testValue(n)
	u := storage.Update{Slot: testSlot(n), Sync: sync, Size: len(value), Done: done}
	u.Apply = func(old kv.Record, session uint64) (storage.Change, error) {
		s := kv.Sibling{Kind: kv.KindValue, N: 1, Length: uint64(len(value)), Checksum: xxhash.Sum64(value)}
		if s.External = len(value) > kv.InlineLimit; !s.External {
			s.Inline = value
		}
		next, dot := old.Put(s, old.Clock, session, func() vclock.Actor { return vclock.Actor(n + 1) }, time.Time{})
		return storage.Change{Record: next, Blobs: []kv.Blob{{Dot: dot, Data: value}}}, nil
	}
	return u
}

func submitWrite(s *storage.Store, n uint64, sync bool) error {
	done := make(chan error, 1)
	if err := s.Submit(testUpdate(n, sync, func(err error) { done <- err })); err != nil {
		return err
	}
	return <-done
}

// readBack returns an error unless the store holds the n-th test record with the correct value.
func readBack(s *storage.Store, n uint64) error {
	r, err := s.Get(testSlot(n))
	if err != nil {
		return err
	}
	if len(r.Live) != 1 {
		return fmt.Errorf("%w: write %d left %d siblings", engine.ErrNotFound, n, len(r.Live))
	}
	v := r.Live[0]
	data := v.Value.Inline
	if v.Value.External {
		if data, err = s.Value(testSlot(n), v.Dot, v.Value.Length, v.Value.Checksum); err != nil {
			return err
		}
	}
	if string(data) != string(testValue(n)) {
		return fmt.Errorf("write %d reads back the wrong value", n)
	}
	return nil
}

func commitLargeValue(t *testing.T, e engine.Engine, i int, sync bool) {
	t.Helper()
	var b engine.Batch
	b.Set(fmt.Appendf(nil, "%d", i), make([]byte, 200<<10))
	if err := e.Commit(&b, sync); err != nil {
		t.Fatal(err)
	}
}

// checkTrees checks that the store's Merkle trees match its records.
func checkTrees(tb testing.TB, s *storage.Store) {
	tb.Helper()
	for partition := range uint16(testPartitions) {
		var want merkle.Tree
		err := s.ScanPartition(partition, func(k kv.Key, r kv.Record) error {
			want.Apply(merkle.Added(merkle.ID{}, k.Leaf(), kv.Digest(k, kv.AppendRecord(nil, r))))
			return nil
		})
		if err != nil {
			tb.Fatal(err)
		}
		if got := s.TreeOf(partition, 1); got != want {
			tb.Errorf("partition %d: the tree counts %d records, want %d", partition, got.Count(), want.Count())
		}
	}
}

func eventually(t *testing.T, what string, is func() bool) {
	t.Helper()
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for begun := time.Now(); !is(); <-tick.C {
		if time.Since(begun) > time.Minute {
			t.Fatalf("timed out after a minute waiting until %s", what)
		}
	}
}

// flipBit flips one bit of a file in place, as a faulty disk would.
func flipBit(tb testing.TB, path string, bit int) {
	tb.Helper()
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		tb.Fatal(err)
	}
	var b [1]byte
	_, err = f.ReadAt(b[:], int64(bit/8))
	if err == nil {
		b[0] ^= 1 << (bit % 8)
		_, err = f.WriteAt(b[:], int64(bit/8))
	}
	if err := errors.Join(err, f.Close()); err != nil {
		tb.Fatal(err)
	}
}
