package replica

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
)

// homedTable is what a node knows of the buckets with homes.
type homedTable struct {
	all   bool
	noted int
}

func (h *homedTable) Homed(string) bool { return h.all }

func (h *homedTable) NoteHomed(string) error {
	h.all = true
	h.noted++
	return nil
}

// laterHome is the number that a refusal names, zero if err is none.
func laterHome(err error) uint64 {
	if stale, ok := errors.AsType[*message.StaleHomeError](err); ok {
		return stale.Number
	}
	return 0
}

// visits are what a home asks of an owner.
func visits(rec kv.Record) map[string]func(r *rig, home uint64) error {
	return map[string]func(r *rig, home uint64) error{
		"read": func(r *rig, home uint64) error {
			_, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key, Home: home})
			return err
		},
		"write": func(r *rig, home uint64) error { return r.put(message.StoreRequest{Home: home}, rec) },
	}
}

// An owner refuses earlier homes than it has heard of, also after its disk has lost what was not
// synced: whoever was answered rests on that.
func TestOwnersHeedTheLatestHome(t *testing.T) {
	rec, _ := written(kv.Record{}, 1, "v", 3)
	for name, visit := range visits(rec) {
		for later, again := range visits(rec) {
			r := newRig(t, storage.Options{})
			r.homed = &homedTable{all: true}
			if err := visit(r, 7); err != nil {
				t.Fatalf("%s for home 7: %v", name, err)
			}
			r.disk.Crash(memory.LoseAll)
			r.open(storage.Options{})
			r.homed = &homedTable{all: true}
			if err := again(r, 6); laterHome(err) != 7 {
				t.Errorf("after a %s for home 7 and a crash, a %s for home 6 returns %v", name, later, err)
			}
			if err := again(r, 7); err != nil {
				t.Errorf("a %s for home 7 after a %s: %v", later, name, err)
			}
		}
	}
}

// An owner learns from a home that the bucket has homes, and stores nothing beside them.
func TestWritesBesideAHome(t *testing.T) {
	rec, _ := written(kv.Record{}, 1, "v", 3)
	r, table := newRig(t, storage.Options{}), &homedTable{}
	r.homed = table
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Fatalf("before there are homes: %v", err)
	}
	if err := visits(rec)["read"](r, 7); err != nil || table.noted != 1 {
		t.Fatalf("a read for a home: %v, noted %d times", err, table.noted)
	}
	write := func(heldOne) (kv.Record, []kv.Blob, error) { return rec, nil, nil }
	for name, err := range map[string]error{"store": r.put(message.StoreRequest{}, rec), "assign": r.assign(write)} {
		if !errors.Is(err, errNoHome) || !message.NotRun(err) {
			t.Errorf("%s without a number: %v", name, err)
		}
	}
}

// A write that the store has accepted, but not yet committed, must be visible to the first read of a home in that
// bucket, and to a replica that copies from this node after it lost its disk.
func TestReadersWaitForAcceptedWrites(t *testing.T) {
	rec, _ := written(kv.Record{}, 1, "v", 3)
	for name, prepare := range map[string]func(*testing.T, *rig) error{
		"a home": func(_ *testing.T, r *rig) error { return visits(rec)["read"](r, 7) },
		"a copy": func(t *testing.T, r *rig) error { t.Helper(); return r.HeedHomes(t.Context(), nil) },
	} {
		synctest.Test(t, func(t *testing.T) {
			r := newRig(t, storage.Options{})
			r.homed = &homedTable{}
			if err := r.RaiseHome(t.Context(), r.partition(), 7); err != nil { // for another bucket of the partition
				t.Fatal(err)
			}
			proceed, errs := make(chan struct{}), make(chan error, 2)
			go func() {
				errs <- r.assign(func(heldOne) (kv.Record, []kv.Blob, error) {
					<-proceed
					return rec, nil, nil
				})
			}()
			synctest.Wait()
			go func() { errs <- prepare(t, r) }()
			if synctest.Wait(); len(errs) > 0 {
				t.Errorf("%s did not wait for the write", name)
			}
			close(proceed)
			if err := errors.Join(<-errs, <-errs); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
}

// A node whose disk was emptied may have forgotten a later home: it stores for none.
func TestNewcomersStoreForNoHome(t *testing.T) {
	rec, _ := written(kv.Record{}, 1, "v", 3)
	r := newRig(t, storage.Options{})
	r.ledger.set(func() { r.ledger.behind = true })
	if err := r.put(message.StoreRequest{Home: 7}, rec); !notReady(err) {
		t.Errorf("a write for a home: %v", err)
	}
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Errorf("a write that merges: %v", err)
	}
}

// After a commit that has failed, others may hold what this node lacks: its number as the home is
// worth nothing then.
func TestFailedCommitEndsTheHome(t *testing.T) {
	r := newRig(t, storage.Options{})
	if err := r.RaiseHome(t.Context(), r.partition(), 7); err != nil {
		t.Fatal(err)
	}
	r.disk.FailCommit(1, errors.New("input/output error"))
	rec, _ := written(kv.Record{}, 1, "v", 3)
	done := make(chan error, 1)
	err := r.Assign(message.AssignRequest{
		Home: 7, Slots: []kv.Slot{r.slot(key)}, Fence: r.view.Digest(), Done: func(err error) { done <- err },
		Decide: deciding(r.slot(key), func(heldOne) (kv.Record, []kv.Blob, error) { return rec, nil, nil }),
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := <-done; err == nil {
		t.Fatal("the commit did not fail")
	}
	if n := r.HomeNumber(r.partition()); n <= 7 {
		t.Errorf("the latest home is %d after home 7 failed to commit", n)
	}
}

// Records that repairs bring name the home that wrote them: from then on earlier homes are refused.
func TestRecordsTellOfTheirHome(t *testing.T) {
	rec, _ := written(kv.Record{}, 1, "v", 3)
	r := newRig(t, storage.Options{})
	parcel := kv.Parcel{Key: key, Record: kv.AppendRecord(nil, rec.By(7, 1, kv.Record{}, nil))}
	if err := r.MergeParcels(t.Context(), r.view.Digest(), []kv.Parcel{parcel}, nil)[0]; err != nil {
		t.Fatal(err)
	}
	for name, visit := range visits(rec.By(6, 1, kv.Record{}, nil)) {
		if err := visit(r, 6); laterHome(err) != 7 {
			t.Errorf("a %s for home 6 beside a record of home 7: %v", name, err)
		}
	}
}
