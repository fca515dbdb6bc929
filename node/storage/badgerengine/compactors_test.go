package badgerengine

import (
	"bytes"
	"encoding/binary"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/engine"
)

// The compactors stop while there is nothing to compact, restart when there is, and stop again. The database
// can be closed while they are stopped.
func TestCompactorsStopWhenIdle(t *testing.T) {
	alarm, limiter := newAlarm(), newThrottle()
	db, err := openBadger(smallOptions.badgerOptions(t.TempDir(), newLogger(zap.NewNop(), alarm, limiter)))
	if err != nil {
		t.Fatal(err)
	}
	s := startCompactorSwitch(db, limiter, alarm.flushing, 10*time.Millisecond)
	eventually(t, "compactors rest", func() bool { return !compactorsRunning() })

	value := make([]byte, 64<<10)
	for version := uint64(1); limiter.pauses.Load() == 0; version++ {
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
	eventually(t, "compactors rest again", func() bool { return !compactorsRunning() })
	if slices.ContainsFunc(db.Levels(), func(l badger.LevelInfo) bool { return l.Score >= 1 }) {
		t.Error("compactors rest although a level is too large")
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
	alarm, limiter := newAlarm(), newThrottle()
	db, err := openBadger(smallOptions.badgerOptions(t.TempDir(), newLogger(zap.NewNop(), alarm, limiter)))
	if err != nil {
		t.Fatal(err)
	}
	limiter.db.Store(db)
	s := startCompactorSwitch(db, limiter, alarm.flushing, time.Millisecond)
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
			t.Fatalf("write %d waits, with %d flushed tables", version, db.Levels()[0].NumTables)
		}
		stopped = stopped || !compactorsRunning()
	}
	if !stopped {
		t.Error("compactors never rested")
	}
	close(s.stop)
	<-s.done
	if err := db.Close(); err != nil {
		t.Error(err)
	}
}

// The linker matches a go:linkname directive by name and checks no types. If the two
// declarations differ, the callee reads garbage, and only on some processors. So this package
// may link only to methods of badger.DB that have no parameters and no results.
func TestLinknamesMatchBadger(t *testing.T) {
	dir, err := exec.CommandContext(t.Context(), "go", "list", "-f", "{{.Dir}}", "github.com/dgraph-io/badger/v4").Output()
	if err != nil {
		t.Fatalf("locate badger's source: %v", err)
	}
	ours, theirs := readSource(t, "."), readSource(t, strings.TrimSpace(string(dir)))
	directives := regexp.MustCompile(`(?m)^//go:linkname (\S+) (\S+)$`).FindAllStringSubmatch(ours, -1)
	if len(directives) == 0 {
		t.Fatal("found no go:linkname directive: if none is left, delete this test and linkname.s")
	}
	for _, directive := range directives {
		local, target := directive[1], directive[2]
		method, ok := strings.CutPrefix(target, "github.com/dgraph-io/badger/v4.(*DB).")
		if !ok || !strings.Contains(theirs, "\nfunc (db *DB) "+method+"() {\n") {
			t.Errorf("%s is not a method of badger.DB without parameters and results", target)
		}
		if !strings.Contains(ours, "\nfunc "+local+"(db *badger.DB)\n") {
			t.Errorf("%s must take only the database and return nothing", local)
		}
	}
}

// readSource returns the concatenated Go files of the package in dir, without its tests.
func readSource(t *testing.T, dir string) string {
	t.Helper()
	paths, err := filesWithSuffix(dir, ".go")
	if err != nil {
		t.Fatal(err)
	}
	var source strings.Builder
	for _, path := range paths {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		source.Write(text)
	}
	return source.String()
}

// Every call of Options.Compacting is followed by a call of the function that it returns. Otherwise a node
// would keep the extra threads that it uses during compactions.
func TestCompactionsAreAnnounced(t *testing.T) {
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

func compactorsRunning() bool {
	stacks := make([]byte, 1<<20)
	return bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte("runCompactor"))
}

func eventually(t *testing.T, what string, is func() bool) {
	t.Helper()
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for begun := time.Now(); !is(); <-tick.C {
		if time.Since(begun) > time.Minute {
			t.Fatalf("not within a minute: %s", what)
		}
	}
}
