package backupcmd

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// checkRedisSettings returns an error if a Redis database would use one of the new buckets, and then refuse commands.
func (s *Cluster) checkRedisSettings(ctx context.Context, created bucketProperties) error {
	if len(created) == 0 {
		return nil
	}
	reports, err := cluster.FetchFromMembers[schema.RepairState](ctx, s.Client, s.ReachableMembers(), "/repairs")
	if len(reports) == 0 && err != nil {
		return fmt.Errorf("read the Redis settings: %w", err)
	}
	for _, name := range slices.Sorted(maps.Keys(created)) {
		for _, report := range reports {
			if err := checkDatabaseBucket(report.Settings.Shared, created[name], s.Into != ""); err != nil {
				return err
			}
		}
	}
	return nil
}

// findDatabase returns the Redis database that would use a new bucket on a node with the given settings, or -1.
func findDatabase(settings setting.Values, name string) int {
	list, hasPort := settings["redis-buckets"]
	if list != "" || !hasPort {
		return slices.Index(strings.Split(list, ","), name)
	}
	for db := range setting.DefaultDatabases {
		if bucket.RedisBucket(db, func(other string) bool { return other == name }) == name {
			return db
		}
	}
	return -1
}

// checkDatabaseBucket checks one new bucket against one node's settings. A bucket with siblings passes unless the restore
// renames it, because it was not a Redis database in the backup either.
func checkDatabaseBucket(settings setting.Values, b schema.Bucket, renamed bool) error {
	db, mode := findDatabase(settings, b.Bucket), settings["redis-mode"]
	var reason string
	switch {
	case db < 0:
		return nil
	case mode == "cluster" && db > 0:
		reason = "redis-mode=cluster has only database 0: choose another bucket with --into"
	case renamed && b.Policy != bucket.LWW.String():
		reason = "it keeps siblings: choose another bucket with --into"
	case mode == "cluster" && !kv.HasSlots(b.Bucket): // buckets with this suffix are always linearizable
		reason = "the nodes have redis-mode=cluster: use --into " + bucket.NewRedisBucket(db, mode)
	default:
		return nil
	}
	if !renamed {
		reason += fmt.Sprintf(" and %s, and restore the other buckets with --bucket; or remove redis-mode", shell.Flag("--bucket", b.Bucket))
	}
	return base.Usagef("Redis database %d could not use bucket %s, because %s", db, b.Bucket, reason)
}
