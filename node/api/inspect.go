package api

import (
	"context"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// Inspector shows what this node is, knows and holds, for people and checkers.
// It coordinates and repairs nothing. Its methods may be called concurrently.
type Inspector interface {
	// Cluster returns what this node knows of its cluster.
	Cluster() schema.Cluster
	// Checks returns what must hold before this node should be sent requests.
	Checks() []schema.Check
	// Secrets returns what this node says of the secrets that it knows.
	Secrets() schema.Secrets
	// Replica returns all records that this node holds of a key: as an owner, as
	// a leftover, as hints, in quarantine. With values, external values are read
	// too.
	Replica(ctx context.Context, key kv.Key, values bool) ([]Held, error)
	// Partitions calls fn with every record that this node holds of the
	// partitions from first to last, in the order of their numbers, or with every
	// hint for them, until fn fails; that error is returned. What fn is given is
	// valid until it returns.
	Partitions(ctx context.Context, first, last int, hints bool, fn func(Held) error) error
	// Explain asks every node of a key's preference list what it holds; n is the
	// number of owners asked about, 0 for the default.
	Explain(ctx context.Context, key kv.Key, n int) (coordinator.Explanation, error)
}

// Held is a record that a node holds.
type Held struct {
	Key       kv.Key
	Partition int
	// Target is the node for which the record is kept as a hint; empty for a
	// record of this node's own.
	Target string
	// Quarantined says that the record is in quarantine. It has no target then.
	Quarantined bool
	Record      kv.Record
	// Values are the bytes of the external siblings among Record.Live, at their
	// places; nil, or nil in places, where they were not read.
	Values [][]byte
}
