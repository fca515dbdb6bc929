// Package resp names the types with which a program configures the Redis port in node.Config. The port itself
// is in internal/redis, which other modules cannot import.
package resp

import "github.com/starling-kv/starling/internal/redis"

// Settings is the operator's configuration of the Redis port.
type Settings = redis.Settings

// Mode is the kind of Redis deployment that the port imitates.
type Mode = redis.Mode

// The modes of the Redis port.
const (
	StandaloneMode = redis.StandaloneMode // the default: each new database is one key group, and every node is also a Sentinel
	ClusterMode    = redis.ClusterMode    // there is only database 0, whose keys are grouped by hash tag
)
