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

// A bucket's own quorum properties override the Redis port's settings. In a linearizable bucket, the quorums
// that linearizability requires override both.
func TestDatabaseOptions(t *testing.T) {
	two, all, one := quorum.Exactly(2), coordinator.All, coordinator.One
	majorities := coordinator.Options{R: coordinator.Quorum, W: coordinator.Quorum}
	wAll, nR := bucket.Properties{W: "all"}, bucket.Properties{N: 3, R: "2"}
	for name, c := range map[string]struct {
		settings Settings
		of       bucket.Change
		want     coordinator.Options
	}{
		"port settings only":          {Settings{N: 5, R: all, W: one}, bucket.Change{}, coordinator.Options{N: 5, R: all, W: one}},
		"the bucket's w":              {Settings{R: all, W: one}, bucket.Change{Properties: wAll}, coordinator.Options{R: all}},
		"the bucket's n and r":        {Settings{N: 5, R: all, W: two}, bucket.Change{Properties: nR}, coordinator.Options{W: two}},
		"r and w too low for its n":   {Settings{R: two, W: two}, bucket.Change{Properties: bucket.Properties{N: 5}}, majorities},
		"homes":                       {Settings{}, bucket.Change{Home: true}, coordinator.Options{}},
		"homes with w above a quorum": {Settings{W: all}, bucket.Change{Home: true}, coordinator.Options{W: all}},
		"homes with w below a quorum": {Settings{R: all, W: one}, bucket.Change{Home: true}, coordinator.Options{R: all, W: coordinator.Quorum}},
	} {
		c.settings.Listen, c.settings.Buckets = "127.0.0.1:0", []string{"redis-0"}
		settings, err := c.settings.WithDefaults(coordinator.Defaults{N: 3})
		if err != nil {
			t.Fatal(name, err)
		}
		s := New(Options{Settings: settings, Properties: fixedBuckets(tableWith(t, "redis-0", c.of))})
		if got := (&call{server: s, client: &client{bucket: "redis-0"}}).Options(); got != c.want {
			t.Errorf("%s: %+v, want %+v", name, got, c.want)
		}
	}
}

func TestBucketsWithoutHomes(t *testing.T) {
	const needsQuorum = "w=1: a bucket with homes must store each write on a majority of all replicas: use w=quorum or all"
	const needsN = "redis-n=5 applies only to the Redis port: first run starling bucket set redis-0 --n 5"
	oneWrites := Settings{R: coordinator.All, W: coordinator.One}
	for name, c := range map[string]struct {
		settings Settings
		of       bucket.Change
		want     map[string]string
	}{
		"homes are possible":   {Settings{}, bucket.Change{}, map[string]string{"redis-0": ""}},
		"homes are enabled":    {Settings{}, bucket.Change{Home: true}, map[string]string{}},
		"w=1":                  {oneWrites, bucket.Change{}, map[string]string{"redis-0": needsQuorum}},
		"bucket has w=1":       {Settings{}, bucket.Change{Properties: bucket.Properties{W: "1"}}, map[string]string{"redis-0": needsQuorum}},
		"bucket overrides w=1": {oneWrites, bucket.Change{Properties: bucket.Properties{W: "2"}}, map[string]string{"redis-0": ""}},
		"port has its own n":   {Settings{N: 5}, bucket.Change{}, map[string]string{"redis-0": needsN}},
	} {
		c.settings.Listen, c.settings.Buckets = "127.0.0.1:0", []string{"redis-0"}
		settings, err := c.settings.WithDefaults(coordinator.Defaults{N: 3})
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

// A new database is linearizable even if the cluster's default w is too low for that.
func TestPropertiesOfNewDatabases(t *testing.T) {
	for w, defaults := range map[string]coordinator.Defaults{"": {N: 3}, "quorum": {N: 3, R: coordinator.All, W: coordinator.One}} {
		synctest.Test(t, func(t *testing.T) {
			settings, err := Settings{Listen: "127.0.0.1:0", ReapAfter: time.Minute}.WithDefaults(defaults)
			if err != nil {
				t.Fatal(err)
			}
			buckets := new(memoryBuckets)
			err = (&client{server: New(Options{Settings: settings, Properties: buckets})}).ensureDatabase(t.Context())
			if e, _ := buckets.table.Get("redis-0~one"); err != nil || !e.HasHomes || e.ReapAfter != time.Minute || e.W != w {
				t.Errorf("%+v, %v, want homes and w=%q", e, err, w)
			}
		})
	}
}
