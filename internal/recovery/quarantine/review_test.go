package quarantine

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// TestDecideByOwners checks that a quarantined record is kept if the replicas have not seen it. The exception
// is a record that only deduplicates retries of an increment (a receipt). It holds no user data, so it is
// dropped once retries are no longer possible.
func TestDecideByOwners(t *testing.T) {
	now := time.UnixMilli(1 << 40)
	value := kv.Key{Bucket: "b", Name: "k"}
	issued := func(ago time.Duration) kv.Key {
		return value.Receipt(kv.NewWriteID(now.Add(-ago), func() uint64 { return 7 }))
	}
	for name, c := range map[string]struct {
		key     kv.Key
		present kv.Record
		want    Verdict
	}{
		"a value that is known":                {value, record(2, 3), Drop},
		"a value that is not":                  {value, record(1, 3), Keep},
		"an item that is not":                  {value.Of(kv.ItemSet, "milk"), kv.Record{}, Keep},
		"a receipt that is known":              {issued(0), record(2, 3), Drop},
		"a receipt that a retry may need":      {issued(writeIDMaxAge), kv.Record{}, Keep},
		"a receipt whose write id is refused":  {issued(writeIDMaxAge + time.Millisecond), kv.Record{}, Drop},
		"a receipt of a clock that runs ahead": {issued(-time.Minute), kv.Record{}, Keep},
		"an old receipt that is partly known":  {issued(time.Hour), record(1, 3), Drop},
	} {
		if got := decideByOwners(c.key, record(2, 3), c.present, now); got != c.want {
			t.Errorf("%s: verdict %d, want %d", name, got, c.want)
		}
	}
}

type lateTracker struct {
	syncedTracker
	registersAt time.Time
}

// Registered implements [SyncTracker].
func (l lateTracker) Registered() bool { return time.Now().After(l.registersAt) }

func TestReviewFollowsRegistration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFakeRecords()
		q, _ := newTestQuarantine(s)
		q.Tracker, q.IsMember = lateTracker{registersAt: time.Now().Add(time.Hour)}, func() bool { return true }
		s.put(0, 4, "k", 1, 3)
		if _, err := q.QuarantineAll(t.Context()); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour+time.Minute)
		defer cancel()
		q.Run(ctx)
		s.expectSlots(t, "k", 0)
	})
}
