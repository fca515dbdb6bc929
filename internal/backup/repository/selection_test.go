package repository_test

import (
	"maps"
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
)

// The keys of one group. The record of logKey is also the group's log record.
var (
	logKey     = kv.Key{Bucket: "b" + kv.GroupSlot, Name: "x"}
	changedKey = kv.Key{Bucket: logKey.Bucket, Name: "{x}a"}
	addedKey   = kv.Key{Bucket: logKey.Bucket, Name: "{x}b"}
)

// newPendingCluster returns a cluster in which a transaction has set all three keys to "new", but is committed
// only in the log record.
func newPendingCluster() *cluster {
	c := newCluster("one")
	c.put(changedKey, "old")
	old := c.records[changedKey].Reissued(1, 1)
	due := make([]kv.Due, 0, 2)
	for i, key := range []kv.Key{changedKey, addedKey} {
		c.put(key, "new")
		due = append(due, kv.Due{Name: key.Name, Record: kv.AppendRecord(nil, c.records[key].Reissued(1, uint64(2+i)))})
	}
	c.put(logKey, "new")
	c.records[logKey] = c.records[logKey].Reissued(1, 5)
	c.records[logKey].Home.Due = due
	c.records[changedKey] = old
	delete(c.records, addedKey)
	return c
}

// restoreKey restores a single key from the backup m.
func (c *cluster) restoreKey(t *testing.T, v *repository.Repository, m *backup.Manifest, key kv.Key) repository.RestoreResult {
	t.Helper()
	c.restoring = m
	only := repository.Selection{Bucket: key.Bucket, Name: key.Name}
	got, err := v.Restore(t.Context(), repository.RestoreOptions{Manifest: m, Target: c, Into: space, Only: only, Done: func(int) {}})
	if err != nil {
		t.Fatal(err)
	}
	return got
}

func isNew(r kv.Record) bool { return len(r.Live) == 1 && string(r.Live[0].Value.Inline) == "new" }

// A transaction may be committed only in its group's log record when the backup is made. Restoring one of its
// keys must apply that key's write, and must not pass the writes to the other keys on to the cluster.
func TestSelectionAppliesPendingWrites(t *testing.T) {
	v, source := &repository.Repository{Backend: repository.Dir(t.TempDir())}, newPendingCluster()
	m := source.create(t, v)
	for _, key := range []kv.Key{logKey, changedKey, addedKey} {
		target := newCluster("two")
		if key == changedKey {
			target.records[key] = source.records[key] // equal to the backup's record, so the Merkle trees show no difference
		}
		if found, err := v.Contains(t.Context(), m, repository.Selection{Bucket: key.Bucket, Name: key.Name}); !found {
			t.Errorf("%v is not found in the backup: %v", key, err)
		}
		if got := target.restoreKey(t, v, m, key); got.Restored != 1 || len(target.records) != 1 {
			t.Fatalf("%v: %+v; the cluster has %v", key, got, slices.Collect(maps.Keys(target.records)))
		}
		if r := target.records[key]; len(r.Pending()) > 0 || !isNew(r) {
			t.Errorf("%v is restored as %+v", key, r)
		}
	}
}

// A log record that was restored without its pending writes must lose every merge with the complete one.
// Otherwise replicas would keep different records, and the writes could be lost.
func TestCompleteLogReplacesSelectedLog(t *testing.T) {
	v, source, target := &repository.Repository{Backend: repository.Dir(t.TempDir())}, newPendingCluster(), newCluster("two")
	target.restoreKey(t, v, source.create(t, v), logKey)
	complete, selected := source.records[logKey], target.records[logKey]
	for _, merged := range []kv.Record{complete.Merge(selected), selected.Merge(complete)} {
		if merged.Hash() != complete.Hash() {
			t.Errorf("the merged log record has %d pending writes, or differs otherwise", len(merged.Pending()))
		}
	}
}

// After a partial restore, clients may use the group. The cluster then has a newer log record than the backup,
// so a whole restore cannot leave it to the log record to deliver the pending writes.
func TestRestoreAppliesPendingWritesOfReplacedLog(t *testing.T) {
	v, source := &repository.Repository{Backend: repository.Dir(t.TempDir())}, newPendingCluster()
	m := source.create(t, v)
	for _, deleted := range []bool{false, true} {
		target := newCluster("two")
		target.restoreKey(t, v, m, logKey)
		target.records[logKey] = target.records[logKey].Reissued(2, 1)
		target.records[changedKey] = source.records[changedKey] // the Merkle trees show no difference for this key
		got, err := v.Restore(t.Context(), repository.RestoreOptions{
			Manifest: m, Target: target, Into: space, Deleted: deleted, Done: func(int) {},
		})
		if err != nil || len(got.Failed) > 0 {
			t.Fatalf("%+v, %v", got, err)
		}
		for _, b := range target.batches { // Undelete only remembers its records
			target.records[b.Records[0].Key] = b.Records[0].Record
		}
		for _, key := range []kv.Key{changedKey, addedKey} {
			if !isNew(target.records[key]) {
				t.Errorf("deleted=%t: %v lacks its pending write", deleted, key)
			}
		}
	}
}
