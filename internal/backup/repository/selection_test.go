package repository_test

import (
	"maps"
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
)

// A transaction may be committed only in its group's log record when the backup is made. Restoring one of its
// keys must apply that key's write, and must not pass the writes to the other keys on to the cluster.
func TestSelectionAppliesPendingWrites(t *testing.T) {
	const bucket = "b" + kv.GroupSlot
	log, changed, added := kv.Key{Bucket: bucket, Name: "x"}, kv.Key{Bucket: bucket, Name: "{x}a"}, kv.Key{Bucket: bucket, Name: "{x}b"}
	v, source := &repository.Repository{Backend: repository.Dir(t.TempDir())}, newCluster("one")
	source.put(changed, "old")
	old := source.records[changed].Reissued(1, 1)
	var due []kv.Due
	for _, key := range []kv.Key{changed, added} {
		source.put(key, "new")
		due = append(due, kv.Due{Name: key.Name, Record: kv.AppendRecord(nil, source.records[key].Reissued(1, 2))})
	}
	source.put(log, "new")
	source.records[log] = source.records[log].Reissued(1, 2)
	source.records[log].Home.Due = due
	source.records[changed] = old
	delete(source.records, added)
	m := source.create(t, v)

	for _, key := range []kv.Key{log, changed, added} {
		only, target := repository.Selection{Bucket: bucket, Name: key.Name}, newCluster("two")
		if target.restoring = m; key == changed {
			target.records[changed] = old // equal to the backup's record, so the Merkle trees show no difference
		}
		if found, err := v.Contains(t.Context(), m, only); !found {
			t.Errorf("%v is not found in the backup: %v", key, err)
		}
		got, err := v.Restore(t.Context(), repository.RestoreOptions{Manifest: m, Target: target, Into: space, Only: only, Done: func(int) {}})
		if err != nil || got.Restored != 1 || len(target.records) != 1 {
			t.Fatalf("%v: %+v, %v; the cluster has %v", key, got, err, slices.Collect(maps.Keys(target.records)))
		}
		if r := target.records[key]; len(r.Pending()) > 0 || len(r.Live) != 1 || string(r.Live[0].Value.Inline) != "new" {
			t.Errorf("%v is restored as %+v", key, r)
		}
	}
}
