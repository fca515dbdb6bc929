package badgerengine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"
	"go.opentelemetry.io/otel/attribute"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
)

// The compactors stop while there is nothing to compact, restart when there is, and stop again. The database
// can be closed while they are stopped.
func TestCompactorsStopWhenIdle(t *testing.T) {
	trials.SkipUnlessSlow(t)
	alarm, throttle := newAlarm(), newThrottle()
	db, err := openBadger(smallOptions.badgerOptions(t.TempDir(), newLogger(zap.NewNop(), alarm, throttle)))
	if err != nil {
		t.Fatal(err)
	}
	s := startCompactorSwitch(db, throttle, alarm.flushing, 10*time.Millisecond)
	eventually(t, "the compactors stop", func() bool { return !compactorsRunning() })

	value := make([]byte, 64<<10)
	for version := uint64(1); throttle.pauses.Load() == 0; version++ {
		if version > 10*l0CompactionTrigger*minMemTable/uint64(len(value)) {
			t.Fatal("nothing was compacted")
		}
		txn := db.NewTransactionAt(version, true)
		if err := txn.Set(binary.BigEndian.AppendUint64(nil, version), value); err != nil {
			t.Fatal(err)
		}
		if err := txn.CommitAt(version+1, nil); err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, "the compactors stop again", func() bool { return !compactorsRunning() })
	if slices.ContainsFunc(db.Levels(), func(l badger.LevelInfo) bool { return l.Score >= 1 }) {
		t.Error("the compactors stopped although a level is too large")
	}
	close(s.stop)
	<-s.done
	if err := db.Close(); err != nil {
		t.Error(err)
	}
}

// Writes that arrive just as the compactors are being stopped must restart them. Otherwise level 0 would fill
// up and stall the writes forever.
func TestWritesWakeCompactors(t *testing.T) {
	trials.SkipUnlessSlow(t)
	alarm, throttle := newAlarm(), newThrottle()
	db, err := openBadger(smallOptions.badgerOptions(t.TempDir(), newLogger(zap.NewNop(), alarm, throttle)))
	if err != nil {
		t.Fatal(err)
	}
	throttle.db.Store(db)
	s := startCompactorSwitch(db, throttle, alarm.flushing, time.Millisecond)
	value, stopped := make([]byte, 400<<10), false
	for version := range uint64(2 * l0StallTrigger * minMemTable / len(value)) {
		txn, done := db.NewTransactionAt(version, true), make(chan error, 1)
		if err := txn.Set(binary.BigEndian.AppendUint64(nil, version%50), value); err != nil {
			t.Fatal(err)
		}
		if err := txn.CommitAt(version+1, func(err error) { done <- err }); err != nil {
			t.Fatal(err)
		}
		select {
		case err := <-done:
			if err != nil {
				t.Fatal(err)
			}
		case <-time.After(time.Minute):
			t.Fatalf("write %d is stalled, with %d tables in level 0", version, db.Levels()[0].NumTables)
		}
		stopped = stopped || !compactorsRunning()
	}
	if !stopped {
		t.Error("the compactors never stopped")
	}
	close(s.stop)
	<-s.done
	if err := db.Close(); err != nil {
		t.Error(err)
	}
}

func compactorsRunning() bool {
	stacks := make([]byte, 1<<20)
	return bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte("runCompactor"))
}

// The engine must report both the start and the end of every compaction through Options.Compacting. The node
// runs extra threads during a compaction, and relies on the second report to release them.
func TestCompactionsAreAnnounced(t *testing.T) {
	trials.SkipUnlessSlow(t)
	var begun, ended atomic.Int64
	o := smallOptions
	o.Compacting = func() func() {
		begun.Add(1)
		return func() { ended.Add(1) }
	}
	e, err := openEngine(t.TempDir(), o)
	if err != nil {
		t.Fatal(err)
	}
	value := make([]byte, 64<<10)
	for i := uint64(0); begun.Load() == 0; i++ {
		if i > 10*l0CompactionTrigger*minMemTable/uint64(len(value)) {
			t.Fatal("no compaction was announced")
		}
		var b engine.Batch
		b.Set(binary.BigEndian.AppendUint64(nil, i%100), value)
		if err := e.Commit(&b, false); err != nil {
			t.Fatal(err)
		}
	}
	if err := e.Close(); err != nil || begun.Load() != ended.Load() {
		t.Errorf("%d compactions have begun and %d ended: %v", begun.Load(), ended.Load(), err)
	}
}

func TestPauseDurations(t *testing.T) {
	p, now := newThrottle(), time.Unix(1, 0)
	steps := []struct{ after, took, want time.Duration }{
		{0, 50 * time.Millisecond, 150 * time.Millisecond},
		{0, 50 * time.Millisecond, 300 * time.Millisecond}, // a second pause at the same instant is added to the first
		{300 * time.Millisecond, 10 * time.Millisecond, 30 * time.Millisecond},
		{0, time.Minute, maxPause},
		// the previous pause was capped at maxPause, and its excess does not lengthen this one
		{maxPause, 10 * time.Millisecond, 30 * time.Millisecond},
	}
	for i, s := range steps {
		now = now.Add(s.after)
		if got := p.reservePause(now, s.took); got != s.want {
			t.Errorf("step %d: %v, want %v", i, got, s.want)
		}
	}
}

// Compactions must be paused. The throttle depends on the text of a badger log message, so this test fails if
// a new version of badger changes that text.
func TestCompactionsPause(t *testing.T) {
	trials.SkipUnlessSlow(t)
	d := newDisk(t)
	e := d.Open(t)
	p, l := d.lastEngine(t).throttle, d.lastEngine(t).wal
	for i, first := 0, l.number; l.number < first+l0CompactionTrigger; i++ {
		commitLargeValue(t, e, i, false)
	}
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for begun := time.Now(); p.pauses.Load() == 0; <-tick.C {
		if time.Since(begun) > time.Minute {
			t.Fatal("no compaction paused")
		}
	}
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
}

// Damage that occurs while the engine is open is repaired before a compaction reads it, even if the program has
// its own tracer provider.
func TestCompactionsReadNoDamage(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, installed := range []string{"never", "before", "after"} {
		t.Run("provider installed "+installed, func(t *testing.T) {
			d := newFilledDisk(t)
			if installed == "before" {
				installRecorder(t)
			}
			s := openStore(t, d)
			if installed == "after" {
				installRecorder(t)
			}
			compactDamagedTables(t, d)
			verifyWrites(t, s, 600)
			checkTrees(t, s)
			closeStore(t, s)
		})
	}
}

// compactDamagedTables flips bits in all tables, compacts them, and checks that each bit was repaired.
func compactDamagedTables(t *testing.T, d *disk) {
	t.Helper()
	e := d.lastEngine(t)
	paths, err := filepath.Glob(d.enginePath("*" + tableSuffix))
	if err != nil || len(paths) < 3 {
		t.Fatal(paths, err)
	}
	for i, path := range paths {
		for at := range 3 { // damage three different blocks
			flipBit(t, path, (at*20_000+i*100+77)*8+i%8)
		}
	}
	// Force a compaction of all level 0 tables, which DropPrefix does as a side effect. The test does not
	// need the key that this deletes.
	if err := e.db.DropPrefix([]byte("sstarts")); err != nil {
		t.Fatal(err)
	}
	if levels := e.db.Levels(); levels[0].NumTables != 0 {
		t.Fatalf("%d tables were not compacted", levels[0].NumTables)
	}
	if got, want := e.Damage(), (engine.Damage{Repaired: uint64(3 * len(paths))}); got != want {
		t.Errorf("%+v, want %+v", got, want)
	}
}

// A table that is damaged beyond repair stops writes, but does not crash the process.
func TestUnreadableTableIsNotCompacted(t *testing.T) {
	d := newFilledDisk(t)
	s := openStore(t, d)
	e := d.lastEngine(t)
	if err := os.Truncate(d.enginePath("000001"+tableSuffix), 1<<12); err != nil {
		t.Fatal(err)
	}
	ended := make(chan struct{})
	go func() { // imitate a badger compactor that is about to read its input
		defer close(ended)
		new(compactionTrace).SetAttributes(attribute.String(compactionAttribute, "all tables"))
		t.Error("the compaction was not aborted")
	}()
	<-ended
	if err := submitWrite(s, 1000, false); !errors.Is(err, storage.ErrFailed) || !strings.Contains(err.Error(), kv.KeepDirectory) {
		t.Errorf("write returned %v, want ErrFailed with advice", err)
	}
	if err := e.PrepareRestart(); !errors.Is(err, errUnreadable) {
		t.Errorf("PrepareRestart returned %v, want errUnreadable", err)
	}
	if err := s.Close(); err == nil {
		t.Error("Close succeeded, want an error")
	}
	// after a failure, the engine's Close leaves badger open, so close badger here
	if err := closeBadger(e.db, newAlarm()); err != nil {
		t.Error(err)
	}
}

func TestCompactionInputs(t *testing.T) {
	table := func(id uint64, level int, first, last string) tableInfo {
		return tableInfo{id: id, level: level, keys: keyRange{[]byte(first), []byte(last)}}
	}
	all := []tableInfo{
		table(1, 0, "a", "z"), table(2, 5, "a", "c"), table(3, 5, "d", "e"), table(4, 6, "a", "c"), table(5, 6, "d", "g"),
	}
	what := func(level int, left, right string) string {
		kr := fmt.Sprintf("{left:%v right:%v inf:false size:0}", []byte(left+"12345678"), []byte(right+"12345678"))
		return fmt.Sprintf("{compactorId:0 t:{baseLevel:5 targetSz:[0] fileSz:[0]} p:{level:%d score:1 t:{baseLevel:5}} thisLevel:0x1 "+
			"thisRange:%s nextRange:%s splits:[]}", level, kr, kr)
	}
	for _, c := range []struct {
		what string
		want []uint64
	}{
		{what(0, "a", "z"), []uint64{1, 2, 3}},
		{what(5, "d", "e"), []uint64{3, 5}},
		{"something else", []uint64{1, 2, 3, 4, 5}},
	} {
		var got []uint64
		for _, t := range parseCompaction(c.what).selectInputs(all) {
			got = append(got, t.id)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: %v, want %v", c.what, got, c.want)
		}
	}
}

// The engine must stop badger's compactor 0 before it starts work, because it can use too much memory. The
// other compactors must keep running.
func TestFirstCompactorIsEnded(t *testing.T) {
	for id := range numCompactors {
		continued := make(chan bool, 1)
		go func() {
			defer close(continued)
			new(compactionTrace).SetAttributes(attribute.String(compactionAttribute, fmt.Sprintf("{compactorId:%d t:{}}", id)))
			continued <- true
		}()
		if got := <-continued; got != (id > 0) {
			t.Errorf("compactor %d continued: %t", id, got)
		}
	}
}

func TestIsFallingBehind(t *testing.T) {
	for _, c := range []struct {
		flushed   int
		baseScore float64
		want      bool
	}{{16, 0, false}, {17, 0, true}, {7, 2, false}, {8, 1, true}} {
		if got := isFallingBehind([]badger.LevelInfo{{NumTables: c.flushed, Score: 1}, {Score: c.baseScore}, {}}); got != c.want {
			t.Errorf("%+v: %t", c, got)
		}
	}
}
