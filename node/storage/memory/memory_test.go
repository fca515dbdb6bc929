package memory_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/enginetest"
	"github.com/starling-kv/starling/node/storage/memory"
)

// disk adapts a memory.Disk to the Disk, Killer and Crasher interfaces of enginetest.
type disk struct{ *memory.Disk }

func (d disk) Open(testing.TB) engine.Engine { return d.Disk.Open() }

func (disk) Kill(testing.TB) {} // nothing to do: the next Open stops the previous engine

func (d disk) Crash(_ testing.TB, seed uint64) { d.Disk.Crash(memory.LoseSome(seed)) }

func TestEngine(t *testing.T) {
	enginetest.Run(t, func(testing.TB) enginetest.Disk { return disk{memory.New()} })
}

func hasKey(t *testing.T, e engine.Engine, key string) bool {
	t.Helper()
	_, err := e.Get([]byte(key))
	if err != nil && !errors.Is(err, engine.ErrNotFound) {
		t.Fatal(err)
	}
	return err == nil
}

func TestCrashChoosesWhatIsLost(t *testing.T) {
	tests := []struct {
		name string
		loss memory.Loss
		want string
	}{
		{"all unsynced commits", memory.LoseAll, "ab"},
		{"a suffix", memory.LoseFrom(2), "abcd"},
		{"nothing", memory.LoseFrom(9), "abcdef"},
		{"holes", func(i, _ int) bool { return i == 1 }, "abcef"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			d := memory.New()
			e := d.Open()
			for _, key := range []string{"a", "b", "c", "d", "e", "f"} {
				enginetest.Commit(t, e, key == "b", key, "1")
			}
			d.Crash(tt.loss)
			if _, err := e.Get([]byte("a")); !errors.Is(err, engine.ErrClosed) {
				t.Errorf("get after the crash: %v, want ErrClosed", err)
			}
			e = d.Open()
			for _, key := range []string{"a", "b", "c", "d", "e", "f"} {
				if got, want := hasKey(t, e, key), strings.Contains(tt.want, key); got != want {
					t.Errorf("after the crash, key %s exists: %v, want %v", key, got, want)
				}
			}
		})
	}
}

func TestLoseSomeIsAFunctionOfItsSeed(t *testing.T) {
	lost := func(seed uint64) (indexes []int) {
		for i := range 64 {
			if memory.LoseSome(seed)(i, 64) {
				indexes = append(indexes, i)
			}
		}
		return indexes
	}
	for seed := range uint64(8) {
		if n := len(lost(seed)); n < 16 || n > 48 {
			t.Errorf("seed %d loses %d of 64", seed, n)
		}
		if !slices.Equal(lost(seed), lost(seed)) {
			t.Errorf("seed %d gives different results on each call", seed)
		}
		if slices.Equal(lost(seed), lost(seed+1)) {
			t.Errorf("seeds %d and %d lose the same commits", seed, seed+1)
		}
	}
}

var errInjected = errors.New("injected error")

func TestFailedCommitChangesNothing(t *testing.T) {
	d := memory.New()
	e := d.Open()
	d.FailCommit(2, errInjected)
	enginetest.Commit(t, e, false, "a", "1")
	var b engine.Batch
	b.Set([]byte("b"), []byte("1"))
	if err := e.Commit(&b, true); !errors.Is(err, errInjected) {
		t.Fatalf("second commit: %v", err)
	}
	enginetest.Commit(t, e, false, "c", "1")
	if !hasKey(t, e, "a") || hasKey(t, e, "b") || !hasKey(t, e, "c") {
		t.Error("want a and c only")
	}
}

// The commits covered by a failed sync never become durable, even if a later sync succeeds.
func TestFailedSyncIsVisibleAndNeverDurable(t *testing.T) {
	d := memory.New()
	e := d.Open()
	d.FailSync(1, errInjected)
	enginetest.Commit(t, e, false, "a", "1")
	var b engine.Batch
	b.Set([]byte("b"), []byte("1"))
	if err := e.Commit(&b, true); !errors.Is(err, errInjected) {
		t.Fatalf("sync: %v", err)
	}
	enginetest.Commit(t, e, true, "c", "1")
	if !hasKey(t, e, "a") || !hasKey(t, e, "b") {
		t.Error("not visible after the failed sync")
	}
	d.Crash(memory.LoseAll)
	e = d.Open()
	if hasKey(t, e, "a") || hasKey(t, e, "b") || !hasKey(t, e, "c") {
		t.Error("want c only after the crash")
	}
}

func TestOpenMakesFailedSyncDurable(t *testing.T) {
	d := memory.New()
	e := d.Open()
	d.FailSync(1, errInjected)
	enginetest.Commit(t, e, false, "a", "1")
	if err := e.Close(); !errors.Is(err, errInjected) {
		t.Fatalf("close: %v", err)
	}
	found := hasKey(t, d.Open(), "a")
	d.Crash(memory.LoseAll)
	if kept := hasKey(t, d.Open(), "a"); !found || !kept {
		t.Errorf("found at open: %v, kept after a crash: %v, want both", found, kept)
	}
}

func TestCapacity(t *testing.T) {
	d := memory.New()
	e := d.Open()
	enginetest.Commit(t, e, false, "a", "1")
	d.SetCapacity(100)
	if free, err := d.Free(); free != 98 || err != nil {
		t.Errorf("free %d, %v, want 98", free, err)
	}
	var b engine.Batch
	b.Set([]byte("b"), make([]byte, 100))
	if err := e.Commit(&b, false); !errors.Is(err, engine.ErrDiskFull) {
		t.Errorf("commit beyond the capacity: %v, want ErrDiskFull", err)
	}
	if hasKey(t, e, "b") {
		t.Error("a refused commit changed something")
	}
	d.SetCapacity(10_000)
	if err := e.Commit(&b, false); err != nil {
		t.Error(err)
	}
}

func TestUnsyncedBytesAreBounded(t *testing.T) {
	d := memory.New()
	e := d.Open()
	value := string(make([]byte, 512<<10))
	for range 40 {
		enginetest.Commit(t, e, false, "old", value)
	}
	enginetest.Commit(t, e, false, "new", "1")
	d.Crash(memory.LoseAll)
	e = d.Open()
	if !hasKey(t, e, "old") || hasKey(t, e, "new") {
		t.Error("want the oldest commits written back, the newest lost")
	}
}
