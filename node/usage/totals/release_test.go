package totals

import (
	"errors"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/releasedata"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/badgerengine"
	"github.com/starling-kv/starling/node/storage/datadir"
)

// The totals that release 0.7 saved at a shutdown apply without a count, and equal the result of one.
func TestSavedTotalsOfRelease07(t *testing.T) {
	f := &fixture{t: t}
	path := releasedata.Unpack(t, "../../storage/badgerengine/testdata/release-c5788b8.tar.gz")
	dir, err := datadir.Open(filepath.Join(path, "n3"), "n3", rand.Uint64)
	f.check(err)
	f.engine, err = badgerengine.Open(dir, badgerengine.Options{})
	f.check(err)
	f.store, err = storage.Open(f.engine, storage.Options{Random: rand.Uint64, Now: time.Now})
	f.check(err)
	defer func() { f.check(errors.Join(f.store.Close(), dir.Close())) }()
	encoded, err := f.store.GetMeta("buckets")
	f.check(err)
	f.table, err = bucket.Decode(encoded)
	f.check(err)

	newTracker := func() *Tracker {
		return NewTracker(f.store, func() time.Time { return f.now }, func() bucket.Table { return f.table }, nil)
	}
	f.now = time.Date(2099, 1, 1, 0, 0, 0, 0, time.UTC)
	loaded, all := newTracker(), slices.Repeat([]bool{true}, 16)
	f.check(loaded.Load())
	for _, expiring := range []uint64{2, 0} { // two Redis keys expire in 2100
		got, _, err := loaded.Measure(t.Context(), all)
		f.check(err)
		f.tracker = newTracker()
		f.settle()
		want := f.measure(all)
		if !maps.Equal(got, want) || loaded.recordsRead != 0 || got["redis-8~one"].Keys == 0 || got["redis-8~one"].Expiring != expiring {
			t.Errorf("in %d, got %+v after reading %d records, want %+v", f.now.Year(), got, loaded.recordsRead, want)
		}
		f.now = f.now.AddDate(2, 0, 0)
	}
}
