package api

import (
	"context"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Inspector shows what this node is, knows and holds, for people and checkers.
// It coordinates and repairs nothing. Its methods may be called concurrently.
type Inspector interface {
	// Cluster returns what this node knows of its cluster.
	Cluster() Cluster
	// Checks returns what must hold before this node should be sent requests.
	Checks() []Check
	// Secrets returns what this node says of the secrets that it knows.
	Secrets() Secrets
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

// Cluster is what a node knows of its cluster.
type Cluster struct {
	Node string `json:"node"`       // the name of the node that answers
	ID   string `json:"cluster_id"` // empty before the node joined
	View string `json:"view"`       // the digest of the layouts known
	// Access says whether clients need access tokens: "closed" or "open"; empty from nodes
	// that ask nobody for them.
	Access string `json:"access,omitempty"`
	Nodes  []Node `json:"nodes"`
	// Layout is the newest active layout; nil before one is known.
	Layout *Layout `json:"layout"`
	// Change is the change of the layout that is under way; nil if none is.
	Change *Change `json:"change"`
}

// The phases of a change.
const (
	PhaseCopy    = "copy"     // newcomers copy their share; requests take no notice
	PhasePaused  = "paused"   // that waits until an operator resumes it
	PhaseCatchUp = "catch_up" // the layout is in force beside the one before
)

// Change is how far a change of the layout is.
type Change struct {
	Layout uint64 `json:"layout"` // the number of the layout that it leads to
	From   uint64 `json:"from"`   // and of the one that it began with
	// InForce are the numbers of the layouts in which requests need their quorums.
	InForce []uint64 `json:"in_force"`
	What    string   `json:"what"` // such as "n4 joins"
	Phase   string   `json:"phase"`
	Back    bool     `json:"can_be_cancelled"`
	Seconds float64  `json:"seconds"` // for which it is under way
	// Still is for how many seconds it came no nearer to its end.
	Still float64 `json:"seconds_without_progress"`
	// Left counts the replicas of partitions that their owners have still to merge, of
	// Replicas, and Bytes what newcomers have still to fetch, about.
	Left     uint64 `json:"replicas_left"`
	Replicas uint64 `json:"replicas"`
	Bytes    uint64 `json:"bytes_left"`
	Waits    []Wait `json:"waits_for"`
}

// Wait is a member for which a change waits.
type Wait struct {
	Node    string  `json:"node"`
	Why     string  `json:"why"` // such as "does not answer"
	Seconds float64 `json:"seconds"`
}

// Node is a member of the cluster, or a node seen that is none.
type Node struct {
	Name       string    `json:"name"`
	ID         kv.NodeID `json:"id"`
	Zone       string    `json:"zone,omitempty"`
	ClientAddr string    `json:"client_addr,omitempty"`
	AdminAddr  string    `json:"admin_addr,omitempty"`
	PeerAddr   string    `json:"peer_addr,omitempty"`
	Alive      bool      `json:"alive"` // as gossip believes
	Member     bool      `json:"member"`
	Start      uint64    `json:"incarnation"`
	// Gone is set for a member that was removed or replaced, while the layout still lists it.
	Gone bool `json:"gone,omitempty"`
	// Weight is the load of a member in proportion to that of others.
	Weight uint32 `json:"weight"`
	// Partitions is how many partitions of the layout list the node as an owner
	// among the first owners of the default n.
	Partitions int `json:"partitions"`
	// ClockOff is how far the clock of its machine is ahead of those of most members, if
	// that is more than a minute either way.
	ClockOff float64 `json:"clock_off_seconds,omitempty"`

	// What follows, and AdminAddr, a node tells of itself alone.
	Version  string   `json:"version,omitempty"`  // of the program
	Store    string   `json:"store,omitempty"`    // "ok", "full", "failed" or "short of open files"
	Problems []string `json:"problems,omitempty"` // why it is not ready
}

// Layout says who owns what.
type Layout struct {
	Version uint64 `json:"version"`
	Hash    string `json:"hash"`
	// Partitions are the names of each partition's owners, in order.
	Partitions [][]string `json:"partitions"`
	Copies     Copies     `json:"copies"`
}

// Copies says how many owners of partitions the node reaches, among the first ones of the default n.
type Copies struct {
	Wanted int `json:"wanted"` // owners of each partition
	Fewest int `json:"fewest"` // that are there, of any partition
	// Short counts the partitions of which half of the owners or fewer are there: requests that
	// ask for a quorum are refused.
	Short int `json:"short"`
}

// Check is one thing that must hold for a node to be ready.
type Check struct {
	Name   string
	OK     bool
	Detail string
	// Warning has the detail shown where nothing is in the way of requests.
	Warning bool
}

// CheckSynced names the check whose Warning says that the node does not have its own data yet.
// It fails only /readyz?synced, because the node can serve requests from other replicas meanwhile.
const CheckSynced = "synced"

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
