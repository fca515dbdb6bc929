package standby

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
)

// buildAccessTable returns the catalog's tokens. Authentication is on unless the primary is known to have had it off. That is only
// a default, so a node that finishes its promotion late cannot undo an operator's command.
func buildAccessTable(c backup.Catalog, now time.Time) (access.Table, error) {
	saved, err := access.Decode(c.Access)
	if err != nil {
		return access.Table{}.SetByDefault(), err
	}
	table, err := access.Table{}.Restore(saved, now)
	if isOpen := c.IsOpen || len(c.Access) > 0; !isOpen || saved.AuthRequired() {
		table = table.SetByDefault()
	}
	return table, err
}

const (
	// tableAuthor takes the place of a node's ID, because all nodes must build the same bucket table.
	tableAuthor kv.NodeID = 1
	// maxDeletes limits the work for a forged catalog.
	maxDeletes = 1 << 16
)

// buildBucketTable returns the table that a catalog describes. Its result depends only on its arguments, so any change after the
// promotion supersedes the table of a node that finishes late.
func buildBucketTable(c backup.Catalog, defaultN int) (all bucket.Table, err error) {
	for name, count := range c.Deletes {
		all = all.Merge(buildDeletedBucket(name, count, defaultN))
	}
	for _, document := range c.Buckets {
		var b schema.Bucket
		if err := json.Unmarshal(document, &b); err != nil {
			return all, fmt.Errorf("read the bucket properties: %w", err)
		}
		one, err := addBucket(buildDeletedBucket(b.Bucket, c.Deletes[b.Bucket], defaultN), &b, defaultN)
		if err != nil {
			return all, fmt.Errorf("read the properties of bucket %s: %w", b.Bucket, err)
		}
		all = all.Merge(one)
	}
	return all, nil
}

// buildDeletedBucket returns a table in which a bucket has been deleted count times. A restore compares that count.
func buildDeletedBucket(name string, count uint64, defaultN int) (t bucket.Table) {
	for range min(count, maxDeletes) { // neither change can fail in a table with one bucket
		t, _ = t.Put(name, bucket.Change{DefaultN: defaultN}, tableAuthor, time.Unix(1, 0))
		t, _ = t.Delete(name, defaultN, tableAuthor, time.Unix(1, 0))
	}
	return endMigration(t, name)
}

// addBucket also resumes a migration that the primary had not finished, because some records still have an earlier n.
func addBucket(t bucket.Table, b *schema.Bucket, defaultN int) (bucket.Table, error) {
	change, err := admin.ParseBucketChange(b)
	change.DefaultN = defaultN
	for i, n := range append(b.NInUse, b.N) {
		if change.N = n; err == nil {
			t, err = t.Put(b.Bucket, change, tableAuthor, cmp.Or(b.Modified, time.Unix(1, 0)))
		}
		if isMigratingToHomes := len(b.NInUse) == 0 && len(b.NPending) > 0; i == 0 && !isMigratingToHomes {
			t = endMigration(t, b.Bucket)
		}
	}
	for i := 0; i < len(b.Indexes) && err == nil; i++ {
		var d index.Definition
		if d, err = admin.ParseIndex(b.Bucket, b.Indexes[i]); err == nil {
			t, err = t.CreateIndex(d)
		}
		if e, _ := t.Get(b.Bucket); err == nil && d.Unique { // the primary lists it only once it is verified
			d, err = e.FindIndex(d.Name)
			t = t.AdvanceIndex(d, index.Verified)
		}
	}
	return t, err
}

func endMigration(t bucket.Table, name string) bucket.Table {
	e, _ := t.Get(name)
	return t.MarkMigrated(name, e, tableAuthor, nil)
}

// listFactors returns the values of n that the buckets use, in ascending order. A request may have set another n for its key.
func listFactors(t bucket.Table, defaultN int) []int {
	factors := []int{defaultN}
	for _, e := range t.All() {
		factors = append(append(factors, e.Factors.All()...), e.NOrDefault(defaultN))
	}
	slices.Sort(factors)
	return slices.Compact(factors)
}
