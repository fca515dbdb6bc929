package datacmd

import (
	"context"
	"fmt"
	"regexp"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/node/api/schema"
)

// settingsTimeout limits how long an unreachable admin port can delay bucket set, which otherwise needs only the client port.
const settingsTimeout = 2 * time.Second

// defaultDatabaseName matches the buckets that Redis databases use unless redis-buckets names others.
var defaultDatabaseName = regexp.MustCompile(`^redis-([0-7]~(slot|tag)|(\d|1[0-5])(~one)?)$`)

// findDatabaseProblem returns the reason and the remedy if b is a Redis database that refuses commands, and otherwise "".
// If the node's Redis settings are unavailable, it judges by the bucket's name.
func findDatabaseProblem(ctx context.Context, flags base.ClusterFlags, b client.Bucket) string {
	settings, err := fetchSettings(ctx, flags)
	if _, hasRedisPort := settings.Shared["redis-buckets"]; err == nil && hasRedisPort {
		return settings.UnusableDatabases[b.Name]
	}
	if !defaultDatabaseName.MatchString(b.Name) || (b.Policy == client.PolicyLWW && b.Home) {
		return ""
	}
	return fmt.Sprintf("Redis clients may be unable to use bucket %s: if it is meant for them, "+
		"run %s (changing the policy discards siblings)", b.Name, shell.Command("starling bucket set %s --policy lww --home", b.Name))
}

// fetchSettings returns one node's report on its settings.
func fetchSettings(ctx context.Context, flags base.ClusterFlags) (schema.Settings, error) {
	ctx, cancel := context.WithTimeout(ctx, settingsTimeout)
	defer cancel()
	cluster, err := flags.FetchCluster(ctx)
	if err != nil {
		return schema.Settings{}, err
	}
	admin := base.FindAnyAdminEndpoint(ctx, cluster)
	if admin.Err != nil {
		return schema.Settings{}, admin.Err
	}
	var report schema.RepairState
	err = base.GetJSON(ctx, admin.URL+"/repairs", &report)
	return report.Settings, err
}
