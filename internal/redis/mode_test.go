package redis

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
)

func completeSettings(s Settings) (Settings, error) {
	s.Listen = "127.0.0.1:0"
	return s.WithDefaults(coordinator.Defaults{N: 3})
}

func TestSettingsThatContradictTheMode(t *testing.T) {
	for want, s := range map[string]Settings{
		"use standalone or cluster": {Mode: "sentinel"},
		"end in ~slot":              {Mode: ClusterMode, Buckets: []string{"a~one"}},
		"only database 0":           {Mode: ClusterMode, Buckets: []string{"a~slot", "b~slot"}},
		"has no effect":             {Mode: ClusterMode, SentinelName: "jobs"},
		"without spaces":            {Mode: StandaloneMode, SentinelName: "my jobs"},
		"remove redis-sentinel":     {Mode: ClusterMode, SentinelListen: ":26379"},
		"a host and a port":         {Mode: StandaloneMode, SentinelListen: "26379"},
		"without a port":            {AdvertiseHost: "db:6379"},
		"clients can reach":         {AdvertiseHost: "[::]"},
		"<nil>":                     {SentinelName: "jobs", Buckets: []string{"a~one", "b"}},
	} {
		if _, err := completeSettings(s); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

func TestDatabaseKeepsItsBucket(t *testing.T) {
	for _, mode := range []Mode{StandaloneMode, ClusterMode} {
		s, _ := completeSettings(Settings{Mode: mode})
		for _, name := range []string{"redis-0", "redis-0~tag", "redis-0~slot", "redis-0~one"} {
			fits := mode == StandaloneMode || name == "redis-0~slot"
			table := tableWith(t, name, bucket.Change{Home: true})
			if _, err := s.CheckDatabases(table); s.bucketOf(table, 0) != name || (err == nil) != fits {
				t.Errorf("mode %q with %s: bucket %s, %v", mode, name, s.bucketOf(table, 0), err)
			}
			// A node may learn of the bucket only while it creates its own.
			table, err := table.Put(s.bucketOf(bucket.Table{}, 0), bucket.Change{Policy: bucket.LWW, UnlessRival: true}, 1, time.Now())
			if err != nil || len(table.Names()) != 1 {
				t.Errorf("mode %q with %s: buckets %s, %v", mode, name, table.Names(), err)
			}
		}
		if _, err := s.CheckDatabases(tableWith(t, "redis-8~one", bucket.Change{Home: true})); (err != nil) != (mode == ClusterMode) {
			t.Errorf("mode %q with database 8: %v", mode, err)
		}
	}
}

func TestSlots(t *testing.T) {
	for name, want := range map[string]int{"123456789": 0x31c3, "foo": 12182, "a{foo}{b}": 12182, "foo{}{bar}": 8363, "foo{{bar}}zap": 4015} {
		if got := ComputeSlot([]byte(name)); got != want {
			t.Errorf("%s has slot %d, want %d", name, got, want)
		}
	}
	for pattern, want := range map[string]bool{"": false, "{b}*": true, "x{a}*": true, "*{a}": true, "{a*}": false, "{}*": false} {
		if got := hasLiteralTag([]byte(pattern), true); got != want || hasLiteralTag([]byte("*"+pattern), false) {
			t.Errorf("hasLiteralTag(%q) = %v", pattern, got)
		}
	}
}
