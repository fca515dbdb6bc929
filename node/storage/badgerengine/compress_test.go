package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"testing"

	"github.com/starling-kv/starling/internal/dev/sampledata"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// writeOrders commits JSON values that begin with a note under the keys in [from, to), and returns their size.
func (m *modelDisk) writeOrders(from, to int, note string) uint64 {
	var b engine.Batch
	for n := from; n < to; n++ {
		key := fmt.Appendf(nil, "r%05d", n)
		value := keys.Seal(key, sampledata.AppendOrder(append(keys.NewEnvelope(0), note...), int64(n)))
		b.Add(engine.Op{Key: key, Value: value, Compressible: true})
		m.model[string(key)] = string(value)
	}
	m.check(m.e.Commit(&b, false))
	return uint64(b.PayloadSize())
}

func (m *modelDisk) expectFormat(format int) {
	m.t.Helper()
	if m.countFilesWith(fmt.Sprintf(`"format": %d`, format)) != 1 {
		m.t.Errorf("the directory does not have format %d", format)
	}
}

func TestCompressionWaitsUntilAllowed(t *testing.T) {
	m := openModelDisk(t, nil)
	disable := func() {
		m.e.writing.Lock()
		defer m.e.writing.Unlock()
		m.e.compressor.enabled = false
	}
	disable()
	measure := func(from int) float64 {
		before, size := m.e.writtenBytes(), m.writeOrders(from, from+400, "")
		return float64(m.e.writtenBytes()-before) / float64(size)
	}
	if measure(0) != 1 {
		t.Error("values were compressed too early")
	}
	m.expectFormat(1)
	m.e.EnableCompression()
	measure(400)
	if ratio := measure(800); ratio > 0.4 {
		t.Errorf("compressed to %.2f", ratio)
	}
	m.expectFormat(3)
	m.expectModel()

	// This is how an operator turns compression off.
	disable()
	m.check(m.e.reclaimer.replaceDictionaries())
	m.expectFormat(1)
	m.expectModel()
	if len(m.e.compressor.listKnown())+m.countFiles(t, dictionaryFilePrefix+"*") > 0 {
		t.Error("a dictionary is left")
	}
}

// Each loss would destroy the last copy, if the one before it had not been repaired.
func TestLostDictionary(t *testing.T) {
	trials.SkipUnlessSlow(t)
	m := openModelDisk(t, nil)
	m.writeOrders(0, 100, "")
	removeFile := func() { m.check(os.Remove(dictionaryPath(m.e.path, 1))) }
	removeEntry := func() { commitOps(t, m.e, engine.Op{Key: dictionaryKey(1), Delete: true}) }
	for _, lose := range []func(){
		removeFile, removeEntry,
		func() { flipBit(t, dictionaryPath(m.e.path, 1), 999) },
		func() { commitOps(t, m.e, engine.Op{Key: dictionaryKey(1), Value: make([]byte, 99)}) },
		func() { removeFile(); removeEntry(); m.check(m.e.Patrol(0)) },
	} {
		lose()
		m.check(m.live.Close())
		m.open()
		m.expectModel()
	}

	// Without any copy, the values count as damaged, even after a new dictionary has taken the id.
	removeFile()
	removeEntry()
	m.check(m.live.Close())
	m.open()
	for range 2 {
		key := []byte("r00099")
		value, err := m.e.Get(key)
		m.check(err)
		if _, _, err := keys.UnsealEntry(m.e, key, value); !errors.Is(err, engine.ErrCorrupt) {
			t.Errorf("got %v, want damage", err)
		}
		m.writeOrders(100, 200, "")
	}
}

func TestForcedCompactionErasesDictionaries(t *testing.T) {
	trials.SkipUnlessSlow(t)
	m := openModelDisk(t, nil)
	m.writeOrders(0, 20, "secret")
	m.writeOrders(20, 400, "")
	for n := range 20 {
		m.write(n, 0)
	}
	if files := m.countFilesWith("secret"); files != 2 {
		t.Fatalf("%d files have the deleted values, want the log and a dictionary", files)
	}
	m.e.StartCompaction(true)
	if c, files := m.awaitCompaction(), m.countFilesWith("secret"); c.Err != nil || files > 0 || c.After > 250_000 {
		t.Errorf("%d files have the deleted values after %+v", files, c)
	}
	m.check(m.live.Close())
	m.open()
	m.expectModel()
}

// The rewrite checks the free space between its scan and its commit, so the test intervenes there.
func TestEventsDuringRewrite(t *testing.T) {
	var event func() (full bool)
	m := openModelDisk(t, func(o *Options) {
		o.reclaim.diskSpace = func(path string) (free, total uint64, err error) {
			if event() {
				return 0, 0, nil
			}
			return datadir.DiskSpace(path)
		}
	})
	m.writeOrders(0, 400, "")
	expect := func(want error) {
		t.Helper()
		if err := m.e.reclaimer.replaceDictionaries(); !errors.Is(err, want) {
			t.Fatalf("got %v, want %v", err, want)
		}
		m.expectModel()
	}

	calls := 0
	event = func() bool { calls++; return calls > 1 }
	expect(engine.ErrDiskFull)
	m.Kill(t)
	m.open()
	m.expectModel()

	var snapshot engine.Snapshot
	event = func() bool {
		if snapshot == nil {
			m.write(1, 0)
			m.writeOrders(2, 3, "changed")
			snapshot, _ = m.e.Snapshot()
		}
		return false
	}
	expect(errSnapshotOpen)
	if value, err := snapshot.Get([]byte("r00399")); string(value) != m.model["r00399"] {
		t.Errorf("the snapshot reads %q, %v", value, err)
	}
	snapshot.Release()
	expect(nil)
}
