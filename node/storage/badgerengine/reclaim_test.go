package badgerengine

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage/engine"
)

// modelDisk is an open engine together with a model of the data that it must hold.
type modelDisk struct {
	*disk

	t       *testing.T
	options Options
	e       *badgerEngine
	model   map[string]string
	filler  byte // fills the latest value, so that consecutive values differ
}

// openModelDisk opens an empty engine. The function change, which may be nil, adjusts its options.
func openModelDisk(t *testing.T, change func(*Options)) *modelDisk {
	t.Helper()
	limits := defaultReclaimLimits
	limits.interval, limits.snapshotWait, limits.paddingPause = time.Hour, 0, 0
	m := &modelDisk{disk: newDisk(t), t: t, options: Options{MemTableSize: minMemTable, reclaim: &limits}, model: map[string]string{}}
	if change != nil {
		change(&m.options)
	}
	m.open()
	t.Cleanup(func() { m.check(m.live.Close()) })
	return m
}

func (m *modelDisk) check(err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m *modelDisk) open() {
	m.t.Helper()
	_, err := m.openWith(m.options)
	m.check(err)
	m.e = m.lastEngine(m.t)
}

// write stores size bytes under the n-th key, or deletes that key if size is 0.
func (m *modelDisk) write(n, size int) {
	var b engine.Batch
	if key := fmt.Sprintf("r%05d", n); size == 0 {
		b.Delete([]byte(key))
		delete(m.model, key)
	} else {
		m.filler++
		value := bytes.Repeat([]byte{m.filler}, size)
		b.Set([]byte(key), value)
		m.model[key] = string(value)
	}
	m.check(m.e.Commit(&b, false))
}

// fill writes 10 MiB under 1,000 keys.
func (m *modelDisk) fill() {
	for n := range 1000 {
		m.write(n, 10<<10)
	}
}

// deleteMost deletes the keys that fill wrote, except every hundredth.
func (m *modelDisk) deleteMost() {
	for n := range 1000 {
		if n%100 != 0 {
			m.write(n, 0)
		}
	}
}

// writeDeepGarbage leaves deleted values in the last level. It gets them there quickly with DropPrefix, which
// compacts level 0. The engine does not expect that call, so it is reopened afterward.
func (m *modelDisk) writeDeepGarbage() {
	m.fill()
	var b engine.Batch
	b.Set([]byte("x"), nil)
	m.check(errors.Join(m.e.Commit(&b, false), m.e.db.DropPrefix([]byte("x")), m.live.Close()))
	m.open()
	m.deleteMost()
}

func (m *modelDisk) awaitCompaction() engine.Compaction {
	m.t.Helper()
	eventually(m.t, "the compaction ends", func() bool { return !m.e.Compaction().Running })
	return m.e.Compaction()
}

func (m *modelDisk) compact() engine.Compaction {
	m.t.Helper()
	m.e.StartCompaction(false)
	return m.awaitCompaction()
}

// expectFreed fails unless a compaction has succeeded, and has left only the model's data.
func (m *modelDisk) expectFreed(c engine.Compaction) {
	m.t.Helper()
	if c.Err != nil || c.After > 1<<20 {
		m.t.Fatalf("the compaction did not free the garbage: %+v", c)
	}
	m.expectModel()
}

func (m *modelDisk) expectModel() {
	m.t.Helper()
	for _, scan := range []func(from, to []byte, fn func(key, value []byte) error) error{m.e.Scan, m.e.ScanBack} {
		found := map[string]string{}
		m.check(scan(nil, []byte("s"), func(key, value []byte) error { found[string(key)] = string(value); return nil }))
		if !maps.Equal(found, m.model) {
			m.t.Fatalf("the engine's %d keys differ from the model's %d", len(found), len(m.model))
		}
	}
}

func TestReclaimSchedule(t *testing.T) {
	const size = 256_000
	s := reclaimSchedule{quietBytes: 5000, minGarbage: 100}
	for i, c := range []struct {
		written, size uint64
		want          bool
	}{
		{0, 99, false},      // too small
		{0, size, true},     // after a start
		{999, size, false},  // too few writes to matter
		{1000, size, true},  // enough
		{6000, size, false}, // busy
		{6000, size, true},  // quiet again
	} {
		if got := s.shouldMeasure(c.written, c.size); got != c.want {
			t.Errorf("interval %d: shouldMeasure is %t", i, got)
		}
	}
	for i := 1; i <= 2*recheckIntervals; i++ {
		if got := s.shouldMeasure(6000, size); got != (i%recheckIntervals == 0) {
			t.Errorf("idle interval %d: shouldMeasure is %t", i, got)
		}
	}
	if s.shouldCompact(size/4-1, size) || !s.shouldCompact(size/4, size) || s.shouldCompact(99, 100) {
		t.Error("the threshold is not a quarter of the size and at least minGarbage")
	}
	if s.unfreed = size / 2; s.shouldCompact(size/2, size) || s.shouldCompact(0, size) || !s.shouldCompact(size/4, size) {
		t.Error("garbage that a compaction could not free must be ignored, but only while it exists")
	}
}

// The engine starts with only flushed tables, which badger cannot be asked to compact.
func TestQuietEngineCompactsByItself(t *testing.T) {
	trials.SkipUnlessSlow(t)
	m := openModelDisk(t, nil)
	m.startAutomaticCompaction(0)
	m.expectFreed(m.awaitCompaction())
}

func TestChecksKeepTheirPhase(t *testing.T) {
	minute := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	for phase, second := range map[float64]int{0: 0, 0.25: 15, 0.75: 45} {
		for now := minute; now.Before(minute.Add(time.Minute)); now = now.Add(700 * time.Millisecond) {
			wait := timeUntilCheck(now, time.Minute, phase)
			if at := now.Add(wait); at.Second() != second || wait < 30*time.Second || wait > 90*time.Second {
				t.Fatalf("with phase %v, the check after %v is at %v", phase, now, at)
			}
		}
	}
}

// startAutomaticCompaction reopens the engine with much garbage in level 0, and waits until it compacts by itself.
func (m *modelDisk) startAutomaticCompaction(paddingPause time.Duration) {
	m.fill()
	m.deleteMost()
	m.check(m.live.Close())
	m.options.reclaim.interval, m.options.reclaim.minGarbage, m.options.reclaim.paddingPause = 5*time.Millisecond, 2<<20, paddingPause
	m.open()
	eventually(m.t, "a compaction starts", func() bool { return m.e.Compaction().Before > 0 })
}

// At this pace the padding would take 100 seconds, which is longer than awaitCompaction waits.
func TestPaddingIsSlowUntilOperatorWaits(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const pause = 100 * time.Millisecond
	m := openModelDisk(t, nil)
	began := time.Now()
	m.startAutomaticCompaction(pause)
	entries := int64(0)
	eventually(t, "ten entries of padding are written", func() bool {
		m.e.writing.Lock()
		defer m.e.writing.Unlock()
		entries = m.e.wal.end / paddingBytes
		return entries >= 10
	})
	if took := time.Since(began); took < time.Duration(entries-1)*pause {
		t.Errorf("%d entries of padding were written within %v", entries, took)
	}
	m.expectFreed(m.compact())
	if m.e.reclaimer.choosePaddingPause() != pause {
		t.Error("the next automatic compaction would be fast too")
	}
}

// Writes never stop. They are either few enough for an automatic full compaction, or so many that badger compacts by itself.
func TestBusyEngineGetsSpaceBack(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for name, c := range map[string]struct {
		interval  time.Duration
		valueSize int
	}{"light writes": {5 * time.Millisecond, 10}, "heavy writes": {time.Hour, 20 << 10}} {
		t.Run(name, func(t *testing.T) {
			m := openModelDisk(t, nil)
			m.fill()
			m.deleteMost()
			m.check(m.live.Close())
			m.options.reclaim.interval, m.options.reclaim.minGarbage, m.options.reclaim.paddingPause = c.interval, 2<<20, time.Millisecond
			before := m.countFiles(t, "*"+tableSuffix)
			m.open()
			eventually(t, "the tables with the deleted values are gone", func() bool {
				m.write(0, c.valueSize)
				return m.countFiles(t, fmt.Sprintf("00000[1-%d]%s", before, tableSuffix)) == 0
			})
			if size := m.e.db.Levels()[numLevels].Size; size > 1<<20 {
				t.Errorf("the compacted data takes %d bytes", size)
			}
			m.expectModel()
		})
	}
}

func TestCompactionRefusals(t *testing.T) {
	var free atomic.Uint64
	m := openModelDisk(t, func(o *Options) {
		o.reclaim.exactScanBytes = 0 // estimate the garbage from samples, as in a large store
		o.reclaim.diskSpace = func(string) (uint64, uint64, error) { return free.Load(), 1 << 30, nil }
	})
	m.writeDeepGarbage()
	if garbage, err := m.e.reclaimer.estimateGarbage(); err != nil || garbage < 7<<20 || garbage > 10<<20 {
		t.Errorf("the estimate of nearly 10 MiB of garbage is %d bytes: %v", garbage, err)
	}
	for _, bytes := range []uint64{0, writeHeadroom + 1<<20} { // too little for the flush, and then for the step
		free.Store(bytes)
		if c := m.compact(); !errors.Is(c.Err, engine.ErrDiskFull) || c.After < c.Before {
			t.Errorf("with %d bytes free: %+v", bytes, c)
		}
	}
	free.Store(1 << 30)
	if err := m.e.reclaimer.compactAll(1 << 20); !errors.Is(err, errStepTooLarge) {
		t.Errorf("with a limit on the size of a step: %v", err)
	}
	snapshot, err := m.e.Snapshot()
	m.check(err)
	m.write(0, 10)
	if c := m.compact(); !errors.Is(c.Err, errSnapshotOpen) {
		t.Errorf("during a backup: %+v", c)
	}
	snapshot.Release()
	m.expectFreed(m.compact())
	log := m.e.wal.number
	if m.expectFreed(m.compact()); m.e.wal.number != log || !m.e.Compaction().Skipped {
		t.Error("a store without garbage was flushed, or not reported as skipped")
	}
}

// A continuous backup takes each snapshot before it releases the previous one.
func TestCompactionDuringContinuousBackup(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, force := range []bool{false, true} {
		m := openModelDisk(t, func(o *Options) { o.reclaim.snapshotWait = time.Minute })
		snapshot, err := m.e.Snapshot()
		m.check(err)
		m.writeDeepGarbage()
		m.e.StartCompaction(force)
		for ticks := time.Tick(5 * reclaimPoll); m.e.Compaction().Running; <-ticks {
			next, err := m.e.Snapshot()
			m.check(err)
			snapshot.Release()
			snapshot = next
		}
		snapshot.Release()
		m.expectFreed(m.e.Compaction())
	}
}

// countFilesWith returns how many of the engine's files contain text.
func (m *modelDisk) countFilesWith(text string) (count int) {
	m.check(filepath.WalkDir(m.path, func(path string, _ os.DirEntry, _ error) error {
		if data, _ := os.ReadFile(path); bytes.Contains(data, []byte(text)) {
			count++
		}
		return nil
	}))
	return count
}

func TestForcedCompactionErases(t *testing.T) {
	m := openModelDisk(t, nil)
	commit := func(ops ...engine.Op) {
		for _, op := range ops {
			var b engine.Batch
			b.Add(op)
			m.check(m.e.Commit(&b, false))
		}
	}
	// A snapshot makes old versions reach the last level, in a range that later writes do not touch.
	m.write(0, 10)
	snapshot, err := m.e.Snapshot()
	m.check(err)
	commit(engine.Op{Key: []byte("r1"), Value: []byte("secret in a table")}, engine.Op{Key: []byte("r1"), Value: []byte("new")},
		engine.Op{Key: []byte("r-secret-name"), Delete: true}, engine.Op{Key: []byte("x")})
	m.model["r1"] = "new"
	if m.e.StartCompaction(true); !errors.Is(m.awaitCompaction().Err, errSnapshotOpen) {
		t.Errorf("during a backup: %+v", m.e.Compaction())
	}
	snapshot.Release()
	m.check(errors.Join(m.e.db.DropPrefix([]byte("x")), m.live.Close()))
	m.open()
	m.e.EnableBlobFiles()
	commit(engine.Op{Key: []byte("a"), Value: []byte("secret in a blob"), Large: true}, engine.Op{Key: []byte("a"), Delete: true, Large: true})
	m.check(m.live.Close())
	m.open()
	commit(engine.Op{Key: []byte("b"), Value: []byte("secret in the log")}, engine.Op{Key: []byte("b"), Delete: true})
	if c, files := m.compact(), m.countFilesWith("secret"); !c.Skipped || files != 3 {
		t.Fatalf("without force, %d files have old data: %+v", files, c)
	}
	m.e.StartCompaction(false) // the forced compaction must not be lost behind this one
	m.e.StartCompaction(true)
	if c, files := m.awaitCompaction(), m.countFilesWith("secret"); c.Skipped || c.Err != nil || files != 0 {
		t.Errorf("with force, %d files have old data: %+v", files, c)
	}
	m.expectModel()
}

func TestCompactionUnderLoad(t *testing.T) {
	trials.SkipUnlessSlow(t)
	m := openModelDisk(t, nil)
	m.writeDeepGarbage()
	kept := m.model["r00500"]
	var stop atomic.Bool
	var reader sync.WaitGroup
	defer reader.Wait()
	defer stop.Store(true)
	reader.Go(func() {
		for !stop.Load() {
			value, err := m.e.Get([]byte("r00500"))
			if _, deleted := m.e.Get([]byte("r00501")); err != nil || string(value) != kept || !errors.Is(deleted, engine.ErrNotFound) {
				t.Errorf("a live key read as %d bytes with error %v, and a deleted key with error %v", len(value), err, deleted)
				return
			}
		}
	})
	random := rand.New(rand.NewPCG(1, 2))
	for round := range 3 {
		m.e.StartCompaction(round == 1)
		for i := 0; i < 1000 || i < 4000 && m.e.Compaction().Running; i++ {
			m.write(random.IntN(500), random.IntN(2)*(5<<10))
		}
		if c := m.awaitCompaction(); c.Err != nil && !errors.Is(c.Err, errBusy) {
			t.Fatal(c.Err)
		}
		m.expectModel()
	}
}

// The engine is closed during a step. A copy of its files from that moment stands for a killed process.
func TestCloseAndKillDuringCompaction(t *testing.T) {
	trials.SkipUnlessSlow(t)
	var hold atomic.Bool
	begun, resume := make(chan struct{}), make(chan struct{})
	m := openModelDisk(t, func(o *Options) {
		o.Compacting = func() func() {
			if hold.Swap(false) {
				close(begun)
				<-resume
			}
			return func() {}
		}
	})
	m.writeDeepGarbage()
	hold.Store(true)
	m.e.StartCompaction(false)
	<-begun
	m.write(100, 0) // these two follow padding in the log
	m.write(101, 10)
	killed := filepath.Join(t.TempDir(), "data")
	m.check(os.CopyFS(killed, os.DirFS(m.path)))
	go func() {
		<-m.e.throttle.closing
		close(resume)
	}()
	m.check(m.live.Close())
	for _, m.path = range []string{m.path, killed} {
		if m.open(); m.e.LogState() != engine.LogIntact {
			t.Errorf("the log's state is %d", m.e.LogState())
		}
		m.expectModel()
		m.expectFreed(m.compact())
		m.check(m.live.Close())
	}
	m.open()
	m.expectModel()
}

// Without the interception, Flatten would compact both flushed tables in one call.
func TestStepRunsOneCompaction(t *testing.T) {
	trials.SkipUnlessSlow(t)
	var compactions atomic.Int32
	m := openModelDisk(t, func(o *Options) {
		o.Compacting = func() func() { compactions.Add(1); return func() {} }
	})
	m.writeDeepGarbage()
	m.check(m.live.Close())
	m.open()
	m.write(5000, 10) // flushed by Close as a table that does not overlap the first
	m.check(m.live.Close())
	m.open()
	compactions.Store(0)
	m.e.compactors.setStopped(true)
	m.check(m.e.compactors.compactTopLevel())
	if n, left := compactions.Load(), m.e.db.Levels()[0].NumTables; n != 1 || left != 1 {
		t.Errorf("%d compactions have left %d flushed tables, want 1 and 1", n, left)
	}
	m.expectModel()
}
