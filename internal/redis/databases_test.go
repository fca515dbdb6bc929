package redis

import (
	"context"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
)

// fixedBuckets implements [Buckets] with a table that never changes.
type fixedBuckets bucket.Table

func (k fixedBuckets) Table() bucket.Table { return bucket.Table(k) }

func (fixedBuckets) Put(context.Context, string, bucket.Change) ([]string, error) { return nil, nil }

func tableWith(t *testing.T, name string, c bucket.Change) bucket.Table {
	t.Helper()
	c.Policy, c.DefaultN = bucket.LWW, 3
	table, err := bucket.Table{}.Put(name, c, 1, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	return table
}

// A database takes its quorums from its bucket. Majorities replace defaults with which a read could miss a write.
func TestDatabaseOptions(t *testing.T) {
	two, one := quorum.Exactly(2), coordinator.One
	majorities := coordinator.Options{R: coordinator.Quorum, W: coordinator.Quorum}
	for name, c := range map[string]struct {
		r, w coordinator.Count
		of   bucket.Properties
		want coordinator.Options
	}{
		"defaults that overlap":     {r: coordinator.All, w: one},
		"defaults that are too low": {r: one, w: one, want: majorities},
		"the bucket's w":            {one, one, bucket.Properties{W: "all"}, coordinator.Options{R: coordinator.Quorum}},
		"the bucket's r and w":      {r: one, w: one, of: bucket.Properties{R: "1", W: "1"}},
		"too low for its n":         {two, two, bucket.Properties{N: 5}, majorities},
	} {
		settings, err := Settings{Listen: "127.0.0.1:0"}.WithDefaults(coordinator.Defaults{N: 3, R: c.r, W: c.w})
		if err != nil {
			t.Fatal(name, err)
		}
		s := New(Options{Settings: settings, Properties: fixedBuckets(tableWith(t, "redis-0", bucket.Change{Properties: c.of}))})
		if got := (&call{server: s, client: &client{bucket: "redis-0"}}).Options(); got != c.want {
			t.Errorf("%s: %+v, want %+v", name, got, c.want)
		}
	}
}

func TestBucketsWithoutHomes(t *testing.T) {
	needsQuorum := map[string]string{"redis-0": "homes need a majority for writes: run starling bucket set redis-0 --home --w quorum"}
	for name, c := range map[string]struct {
		defaultW coordinator.Count
		of       bucket.Change
		want     map[string]string
	}{
		"homes are possible":   {want: map[string]string{"redis-0": ""}},
		"homes are enabled":    {of: bucket.Change{Home: true}},
		"default-w=1":          {defaultW: coordinator.One, want: needsQuorum},
		"bucket has w=1":       {of: bucket.Change{W: "1"}, want: needsQuorum},
		"bucket overrides w=1": {coordinator.One, bucket.Change{W: "2"}, map[string]string{"redis-0": ""}},
	} {
		settings, err := Settings{Listen: "127.0.0.1:0"}.WithDefaults(coordinator.Defaults{N: 3, W: c.defaultW})
		if err != nil {
			t.Fatal(name, err)
		}
		if got := settings.BucketsWithoutHomes(tableWith(t, "redis-0", c.of)); !maps.Equal(got, c.want) {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}

// memoryBuckets implements [Buckets] with a table in memory.
type memoryBuckets struct {
	table bucket.Table
}

func (g *memoryBuckets) Table() bucket.Table { return g.table }

func (g *memoryBuckets) Put(_ context.Context, name string, c bucket.Change) (_ []string, err error) {
	g.table, err = g.table.Put(name, c, 1, time.Now())
	return nil, err
}

// A new database is linearizable whatever its bucket's name, even if the cluster's default quorums are too low for that.
func TestPropertiesOfNewDatabases(t *testing.T) {
	for count, defaults := range map[string]coordinator.Defaults{"": {N: 3}, "quorum": {N: 3, R: coordinator.One, W: coordinator.One}} {
		for name, named := range map[string][]string{"redis-0~one": nil, "plain": {"plain"}} {
			synctest.Test(t, func(t *testing.T) {
				settings, err := Settings{Listen: "127.0.0.1:0", Buckets: named, ReapAfter: time.Minute}.WithDefaults(defaults)
				if err != nil {
					t.Fatal(err)
				}
				buckets := new(memoryBuckets)
				err = (&client{server: New(Options{Settings: settings, Properties: buckets})}).ensureDatabase(t.Context())
				if e, _ := buckets.table.Get(name); err != nil || !e.HasHomes || e.ReapAfter != time.Minute || e.R != count || e.W != count {
					t.Errorf("%+v, %v, want homes, and %q as r and w", e, err, count)
				}
			})
		}
	}
}
