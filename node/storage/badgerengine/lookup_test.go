package badgerengine

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4/table"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// compactFlushed flushes the memtable and compacts level 0, as badger does to drop a key.
func compactFlushed(t *testing.T, e *badgerEngine) {
	t.Helper()
	commitOps(t, e, engine.Op{Key: []byte("qq"), Value: []byte("x")})
	must(t, e.db.DropPrefix([]byte("qq")))
	// DropPrefix starts a new write-ahead log without the event that the engine follows.
	e.writing.Lock()
	defer e.writing.Unlock()
	_, err := e.keeper.pinLogs(e.db)
	must(t, err, e.wal.followRotation())
	e.followFlush()
}

// The engine's lookups and scans agree with badger's at every version, in memtables and in all levels, with any amount of memory.
func TestReadsAgreeWithBadger(t *testing.T) {
	d, random := newDisk(t), rand.New(rand.NewPCG(1, 2))
	opened := d.Open(t)
	e := d.lastEngine(t)
	keyOf := func(n int) []byte { return fmt.Appendf(nil, "r%s%d", strings.Repeat("long", n%3*40), n) }
	versions := make([]uint64, 0, 6)
	for round := range 6 {
		for range 20 {
			ops := make([]engine.Op, 0, 21)
			ops = append(ops, engine.Op{Key: keyOf(7), Value: fmt.Appendf(nil, "%1500d", random.Int())}) // its versions fill several blocks
			for range 20 {
				op := engine.Op{Key: keyOf(random.IntN(600)), Delete: random.IntN(4) == 0}
				if !op.Delete {
					op.Value = fmt.Appendf(nil, "%*d", random.IntN(1000), random.Int())
				}
				ops = append(ops, op)
			}
			commitOps(t, e, ops...)
		}
		_, err := e.Snapshot()
		must(t, err)
		versions = append(versions, e.version)
		if round >= 3 {
			e.catalog.budget = map[int]int{3: 4000, 4: 0}[round]
		}
		switch round % 3 {
		case 0:
			must(t, e.reclaimer.flushMemtable(), e.catalog.refresh())
		case 1:
			compactFlushed(t, e)
		}
		for _, version := range versions {
			compareScans(t, e, version, scanRange{}, func() {})
			for range 10 {
				compareScans(t, e, version, scanRange{from: keyOf(random.IntN(620)), to: keyOf(random.IntN(620))}, func() {})
			}
			for n := range 620 {
				want, wantErr := getValue(e.db, version, keyOf(n))
				got, err := e.searchKey(lookup{key: keyOf(n), version: version, wait: true})
				if !errors.Is(err, wantErr) || !bytes.Equal(got, want) {
					t.Fatalf("round %d, key %d, version %d: got %d bytes, %v; want %d bytes, %v", round, n, version, len(got), err, len(want), wantErr)
				}
			}
		}
	}
	compareScans(t, e, e.version, scanRange{}, sync.OnceFunc(func() { compactFlushed(t, e) }))
	if want := (indexDetail{maxStride, true}); e.catalog.detail != want {
		t.Errorf("without memory, the indexes have the detail %+v", e.catalog.detail)
	}
	must(t, opened.Close())
}

// compareScans compares a scan of the catalog with badger's. It calls interrupt at each key of the former.
func compareScans(t *testing.T, e *badgerEngine, version uint64, r scanRange, interrupt func()) {
	t.Helper()
	var got, want []string
	must(t, e.scanAt(version, r, func(key, value []byte) error {
		want = append(want, string(key), string(value))
		return nil
	}))
	finished, err := e.scanCatalog(version, &r, func(key, value []byte) error {
		got = append(got, string(key), string(value))
		interrupt()
		return nil
	})
	if !finished || err != nil || !slices.Equal(got, want) {
		t.Fatalf("scan of [%s, %s) at version %d: got %d keys, %t, %v; want %d", r.from, r.to, version, len(got)/2, finished, err, len(want)/2)
	}
}

// scanCounter counts the scans of local records.
type scanCounter struct {
	engine.Checker
	scans atomic.Int32
}

func (c *scanCounter) Scan(from, to []byte, fn func(key, value []byte) error) error {
	if keys.Space(from[0]) == keys.SpaceRecord {
		c.scans.Add(1)
	}
	return c.Checker.Scan(from, to, fn)
}

func writeRevisions(t *testing.T, s *storage.Store, from, to uint64) {
	t.Helper()
	for key := from; key < to; key++ {
		must(t, writeRevision(s, key, 0))
	}
}

func TestNewKeysScanNoLeaf(t *testing.T) {
	d := newDisk(t)
	for start, after := range []string{"the creation", "a kill", "a shutdown", "an upgrade"} {
		if after == "an upgrade" {
			must(t, os.Remove(d.enginePath(checkStateName)))
		}
		d.Open(t)
		counter := &scanCounter{Checker: d.live}
		s, err := storage.Open(counter, testOptions())
		must(t, err)
		if n := counter.scans.Swap(0); start > 0 && (n > 0) != (after == "an upgrade") {
			t.Errorf("after %s, opening the store took %d scans", after, n)
		}
		writeRevisions(t, s, uint64(start)*rotKeys, uint64(start+1)*rotKeys)
		compactFlushed(t, d.lastEngine(t))
		if counter.scans.Load() > 0 || len(d.lastEngine(t).inspector.state.unverified) > 0 {
			t.Errorf("after %s, new keys took %d scans, or a range is unverified", after, counter.scans.Load())
		}
		closeOrKill(t, s, d, uint64(min(start, 1)))
	}
}

// expectNoSilentLoss checks that some of the keys are missing, and that none of those passes for a key that never existed.
func expectNoSilentLoss(t *testing.T, s *storage.Store) {
	t.Helper()
	h, missing := repairer{suspect: map[leafID]bool{}}, 0
	must(t, s.ScanDamagedLeaves(h.markSuspect))
	for key := range uint64(rotKeys) {
		slot := testSlot(key)
		if r, err := s.Get(slot); err != nil || !r.Absent() {
			continue
		}
		if missing++; !s.MayHold(slot) && !h.suspect[leafID{slot.Partition, slot.Key.Leaf()}] {
			t.Fatalf("the lost key %d passes for an absent one", key)
		}
	}
	if missing == 0 {
		t.Fatal("no key was lost")
	}
}

// losses destroy records in a running engine that has one table.
var losses = map[string]func(*testing.T, *badgerEngine){
	"a block is overwritten": func(t *testing.T, e *badgerEngine) {
		t.Helper()
		index := e.catalog.current.Load().byID[1].index
		_, end := index.findBlocks(keys.SlotAddress(testSlot(2)).Bytes())
		file := tableFile{path: table.NewFilename(1, e.path)}
		must(t, file.writeAt(int(index.offsets[end-1]), make([]byte, 2000)))
	},
	"a compaction cannot create its output": func(t *testing.T, e *badgerEngine) {
		t.Helper()
		// The padding puts the records into a table of their own, between the store's other key spaces.
		for i := range 2 * 24 {
			commitOps(t, e, engine.Op{Key: []byte{"ar"[i%2], 0xff, byte(i)}, Value: make([]byte, 100<<10)})
		}
		must(t, e.reclaimer.flushMemtable(), e.catalog.refresh())
		// Skip the table that compactFlushed flushes, and the first output.
		obstacle := table.NewFilename(e.catalog.current.Load().levels[0][0].id+3, e.path)
		must(t, os.WriteFile(obstacle, nil, 0o600))
		compactFlushed(t, e)
	},
}

func TestLostKeysNeverPassForAbsent(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for name, loseRecords := range losses {
		t.Run(name, func(t *testing.T) {
			d := newDisk(t)
			s := openStore(t, d)
			writeRevisions(t, s, 0, rotKeys)
			closeStore(t, s)
			s = openStore(t, d)
			before, err := os.ReadFile(d.enginePath(checkStateName))
			must(t, err)
			loseRecords(t, d.lastEngine(t))
			expectNoSilentLoss(t, s)
			closeOrKill(t, s, d, 0)

			states := map[string][]byte{"saved": readFiles(t, d.enginePath(""))[checkStateName], "missing": nil}
			if strings.Contains(name, "compaction") {
				states["outdated"] = before // the process died just after the compaction
			}
			for what, state := range states {
				t.Log("the state is", what)
				copied := newDisk(t)
				must(t, os.CopyFS(copied.path, os.DirFS(d.path)), os.WriteFile(copied.enginePath(checkStateName), state, 0o600))
				for range 2 { // the second start has only the marks of the first
					s = openStore(t, copied)
					expectNoSilentLoss(t, s)
					closeStore(t, s)
				}
			}
		})
	}
}

func TestFindGaps(t *testing.T) {
	span := func(s string) engine.Range { return engine.Range{From: []byte(s[:1]), To: []byte(s[1:])} }
	// A table is written as its level and the two ends of its range. Equal texts are the same table.
	parse := func(text string) map[uint64]checkedTable {
		tables := map[uint64]checkedTable{}
		for s := range strings.FieldsSeq(text) {
			tables[uint64(s[0])<<16|uint64(s[1])<<8|uint64(s[2])] = checkedTable{level: int(s[0] - '0'), keys: span(s[1:])}
		}
		return tables
	}
	for _, c := range []struct{ before, after, want string }{
		{"6az", "0bc 6az", ""},
		{"0az 5bc", "5am 5mz", ""},
		{"0az 5bc", "5cf 5mx", "ac fm xz"},
		{"5cf 6ad 6eg 6hz", "6hz", "ag"},
		{"0az 4ab 5cz", "6cz", "az"}, // the output of another compaction covers nothing
	} {
		var want []engine.Range
		for s := range strings.FieldsSeq(c.want) {
			want = append(want, span(s))
		}
		if got := findGaps(parse(c.before), parse(c.after)); !reflect.DeepEqual(got, want) {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

func TestCheckTimesSurviveRestarts(t *testing.T) {
	dir := t.TempDir()
	list := []tableInfo{{id: 1, keys: keyRange{[]byte("a"), []byte("b")}}, {id: 2, keys: keyRange{[]byte("c"), bytes.Repeat([]byte{0xff}, 9)}}}
	s := loadCheckState(dir)
	s.replaceTables(list, false, false)
	s.markChecked(1)
	must(t, s.saveAfter(0))
	s = loadCheckState(dir)
	s.replaceTables(list, false, false)
	now, later := s.overdueTables(time.Hour, time.Now()), s.overdueTables(time.Hour, time.Now().Add(time.Hour))
	if fmt.Sprint(now, later) != "[2] [2 1]" {
		t.Errorf("the tables %v are due now, and %v in an hour", now, later)
	}
}
