package schema

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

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

// Nodes is the state of all nodes, as the one that answers has gathered it.
type Nodes struct {
	Node   string `json:"node"`
	ID     string `json:"cluster_id"`
	Access string `json:"access,omitempty"`
	Dev    bool   `json:"dev,omitempty"` // starling dev runs the nodes: /dev/ ends and starts them
	Layout uint64 `json:"layout"`
	N      int    `json:"n"` // copies of a value that chooses no n
	// Copies counts the partitions by how many of their first n owners count for reads: from none to all.
	Copies   []int       `json:"copies"`
	Change   *Change     `json:"change"`
	Nodes    []NodeState `json:"nodes"`
	Findings any         `json:"findings"` // the worst first
}

// NodeState is how a node is, as it says itself; of one that does not answer, what the others know.
type NodeState struct {
	Node

	// Warnings are the checks that keep no request away.
	Warnings []string     `json:"warnings,omitempty"`
	Repairs  *RepairState `json:"repairs,omitempty"`
	Silent   string       `json:"silent,omitempty"` // why the node says nothing
}

// Secrets are what a node says of the cluster's secrets that it knows. It tells nothing of
// what they are.
type Secrets struct {
	Node    string   `json:"node"`
	Secrets []Secret `json:"secrets"`
	// Problem is why the node does not go by what its file lists; empty: it does.
	Problem string `json:"problem,omitempty"`
}

// Knows reports whether the node knows the secret with that fingerprint.
func (s Secrets) Knows(id string) bool {
	return slices.ContainsFunc(s.Secrets, func(one Secret) bool { return one.ID == id })
}

// Secret is one of them.
type Secret struct {
	ID   string `json:"id"` // a fingerprint
	Used bool   `json:"used"`
	// Until is when the last context expires that the node signed by it; nil for one that
	// is used, or was not.
	Until *time.Time `json:"contexts_until,omitempty"`
}

// StopVerdict says whether a node may be stopped now, and if not, why.
type StopVerdict struct {
	Node    string       `json:"node,omitempty"` // empty for any one member
	OK      bool         `json:"ok"`
	Reasons []StopReason `json:"reasons"`
}

// StopReason is one reason against stopping a node.
type StopReason struct {
	Code    StopCode `json:"code"`
	Node    string   `json:"node,omitempty"` // the node that the reason is about
	Message string   `json:"message"`
}

// StopCode identifies a kind of [StopReason] for programs.
type StopCode string

// The reasons against stopping a node. All but StopTooFewReplicas can pass by themselves.
const (
	StopNoCluster          StopCode = "no_cluster"
	StopTooFewReplicas     StopCode = "too_few_replicas"
	StopRebalancing        StopCode = "rebalancing"
	StopReplicaDown        StopCode = "replica_down"
	StopReplicaNotReady    StopCode = "replica_not_ready"
	StopReplicaCatchingUp  StopCode = "replica_catching_up"
	StopReplicaUnreachable StopCode = "replica_unreachable"
	StopPendingHints       StopCode = "pending_hints"
)

// ExplainNoCluster returns the reason for a check that was sent to a node without a layout.
func ExplainNoCluster(node string) StopReason {
	return StopReason{StopNoCluster, node, node + " has not joined a cluster yet, so it knows nothing about the other replicas"}
}
