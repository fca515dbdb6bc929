package redis

import (
	"slices"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/datatypes"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/redis/queues"
	"github.com/starling-kv/starling/kv"
)

// commandFamilies returns the commands that every mode has, in the order in which docs/reference/redis.md lists them.
func commandFamilies() []command.Family {
	return []command.Family{
		{Name: "string", Title: "Strings", Commands: datatypes.StringCommands},
		{Name: "bitmap", Title: "Bitmaps", Commands: datatypes.BitCommands},
		{Name: "hyperloglog", Title: "HyperLogLog", Commands: datatypes.HyperLogLogCommands},
		{Name: "generic", Title: "Keys", Commands: slices.Concat(datatypes.KeyCommands, datatypes.DumpCommands, flushCommands)},
		{Name: "hash", Title: "Hashes", Commands: datatypes.HashCommands},
		{Name: "set", Title: "Sets", Commands: datatypes.SetCommands},
		{Name: "sorted-set", Title: "Sorted sets", Commands: slices.Concat(datatypes.SortedSetCommands, datatypes.SortedSetPopCommands)},
		{Name: "list", Title: "Lists", Commands: slices.Concat(queues.ListCommands, queues.ListMoveCommands, queues.BlockingListCommands)},
		{Name: "stream", Title: "Streams", Commands: queues.StreamCommands},
		{Name: "stream", Title: "Consumer groups", Commands: queues.ConsumerGroupCommands},
		{Name: "generic", Title: "Atomic multi-key commands", Commands: slices.Concat(datatypes.MultiKeyCommands, datatypes.SortCommands)},
		{Name: "scripting", Title: "Scripts", Commands: scriptCommands},
		{Name: "transactions", Title: "Transactions", Commands: transactionCommands},
		{Name: "pubsub", Title: "Pub/sub", Commands: pubSubCommands},
		{Name: "connection", Title: "Connection", Commands: connectionCommands},
		{Name: "server", Title: "Server", Commands: serverCommands},
	}
}

// modeFamilies holds the commands that exist in only one mode.
var modeFamilies = map[Mode]command.Family{
	StandaloneMode: {Name: "server", Title: "Standalone mode", Commands: sentinelCommands},
	ClusterMode:    {Name: "server", Title: "Cluster mode", Commands: clusterCommands},
}

func newCommandTable(m Mode) *command.Table {
	return command.NewTable(append(commandFamilies(), modeFamilies[m]))
}

// Commands returns the command table, so that checkers can verify that they cover all of it.
func Commands() []command.Family { return commandFamilies() }

// ModeCommands returns the commands that exist in only one mode, which [Commands] leaves out.
func ModeCommands() []command.Family {
	return []command.Family{modeFamilies[StandaloneMode], modeFamilies[ClusterMode]}
}

// NewRunner returns the executor for the commands and scripts that are forwarded to this node to run
// atomically. It keeps compiled scripts in the given cache. maxValue is the size limit of a value, in bytes.
func NewRunner(scripts *lua.Cache, lines *executor.WaitQueues, clock *kv.Clock, maxValue int, log *zap.Logger) *executor.Runner {
	return executor.New(command.NewTable(commandFamilies()), scripts, lines, clock, maxValue, log)
}

// These aliases give package node the types that it needs from package executor.
type (
	// Runner runs commands atomically at their keys' home, the replica that orders the keys' writes.
	Runner = executor.Runner
	// Procedures forwards commands to their keys' home, the replica that orders the keys' writes, to run
	// there atomically.
	Procedures = executor.Procedures
	// Batch holds the pub/sub messages of one script or transaction.
	Batch = executor.Batch
	// QueueTransfer exports and imports lists and streams.
	QueueTransfer = executor.QueueTransfer
)
