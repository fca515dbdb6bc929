package schema

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Cluster is the response to /cluster: one node's view of the cluster.
type Cluster struct {
	Node string `json:"node"`       // name of the responding node
	ID   string `json:"cluster_id"` // empty until the node has joined a cluster
	View string `json:"view"`       // digest of the ring layouts (partition assignments) that the node knows
	// Access says which clients need an access token: all ("closed"), those on other machines ("local") or none ("open").
	Access string `json:"access,omitempty"`
	Nodes  []Node `json:"nodes"`
	// Layout is the newest active assignment of partitions to nodes, or nil if the node knows none yet.
	Layout *Layout `json:"layout"`
	// Change is the rebalancing in progress, or nil if there is none.
	Change *Change `json:"change"`
	// OldestRelease is the oldest release in the cluster, which decides the features that the responding node uses.
	OldestRelease string `json:"oldest_release,omitempty"`
}

// Node describes a member of the cluster, or a node that has been seen but is not a member.
type Node struct {
	Name        string    `json:"name"`
	ID          kv.NodeID `json:"id"`
	Zone        string    `json:"zone,omitempty"`
	ClientAddr  string    `json:"client_addr,omitempty"`
	AdminAddr   string    `json:"admin_addr,omitempty"`
	PeerAddr    string    `json:"peer_addr,omitempty"`
	Alive       bool      `json:"alive"` // whether gossip considers the node alive
	Member      bool      `json:"member"`
	Incarnation uint64    `json:"incarnation"`
	// Late is true for a node that seems to be running, but does not answer gossip or a request for its state in time.
	Late bool `json:"late,omitempty"`
	// Gone is true for a member that was removed or replaced, but is still listed in the ring layout.
	Gone bool `json:"gone,omitempty"`
	// Weight is the member's share of the data, relative to the weights of the other members.
	Weight uint32 `json:"weight"`
	// Partitions is the number of partitions of which the node is a replica, at the default replication
	// factor.
	Partitions int `json:"partitions"`
	// ClockOffset is how many seconds the node's clock is ahead of most members' clocks, or behind if
	// negative. It is zero unless the offset exceeds a minute.
	ClockOffset float64 `json:"clock_off_seconds,omitempty"`
	// Release is the release that the node last ran, such as "0.5". Unlike Version, it is also known while the node is down.
	Release string `json:"release,omitempty"`

	// The fields below, like AdminAddr, are empty unless the described node has reported them itself.
	Version  string   `json:"version,omitempty"`  // release of Starling
	Store    string   `json:"store,omitempty"`    // state of the node's storage: "ok", "full", "failed" or "short of open files"
	Problems []string `json:"problems,omitempty"` // reasons why the node is not ready
}

// MayBeRunning reports whether the node is alive or late. Operators are never advised to remove such a node.
func (n Node) MayBeRunning() bool { return n.Alive || n.Late }

// Layout assigns each partition to its owners.
type Layout struct {
	Version uint64 `json:"version"`
	Hash    string `json:"hash"`
	// Partitions lists the names of each partition's owners, in preference order.
	Partitions [][]string `json:"partitions"`
	Copies     Copies     `json:"copies"`
}

// Copies summarizes how many replicas of each partition the node can reach, at the default replication
// factor.
type Copies struct {
	Wanted int `json:"wanted"` // replicas that each partition should have
	Fewest int `json:"fewest"` // lowest number of reachable replicas of any partition
	// BelowQuorum counts the partitions of which at most half of the replicas are reachable. Requests that
	// need a quorum fail on them.
	BelowQuorum int `json:"short"`
}

// The phases of a rebalancing, as reported in [Change.Phase].
const (
	PhaseCopy    = "copy"     // new replicas are copying their partitions; requests still use the old ring layout
	PhasePaused  = "paused"   // the copying is paused until an operator resumes it
	PhaseCatchUp = "catch_up" // the old and the new ring layout are both active while replicas catch up
)

// Change reports the progress of a rebalancing, which changes the cluster's layout.
type Change struct {
	Layout uint64 `json:"layout"` // version of the ring layout that the cluster is moving to
	From   uint64 `json:"from"`   // version of the ring layout before the rebalancing
	// InForce lists the versions of the active ring layouts. A request must reach a quorum in each of them.
	InForce     []uint64 `json:"in_force"`
	Description string   `json:"what"` // summary of the topology change, such as "n4 joins"
	Phase       string   `json:"phase"`
	Cancelable  bool     `json:"can_be_cancelled"`
	Seconds     float64  `json:"seconds"` // time since the rebalancing started
	// StalledSeconds is the time since the rebalancing last made progress.
	StalledSeconds float64 `json:"seconds_without_progress"`
	// Left is the number of partition replicas that still have to catch up, out of the total in Replicas.
	// Bytes estimates the data that the new replicas still have to fetch.
	Left     uint64 `json:"replicas_left"`
	Replicas uint64 `json:"replicas"`
	Bytes    uint64 `json:"bytes_left"`
	Waits    []Wait `json:"waits_for"`
	// RecordsLeft estimates the records that the new replicas still have to fetch.
	RecordsLeft uint64 `json:"records_left,omitempty"`
	// RecordRate and ByteRate are the speed of the copying in the last 15 to 30 seconds, summed over all nodes.
	RecordRate uint64 `json:"records_per_second,omitempty"`
	ByteRate   uint64 `json:"bytes_per_second,omitempty"`
	// SecondsLeft is how long the slowest node needs for its copy at that speed. It is absent if it is unknown.
	SecondsLeft float64 `json:"seconds_left,omitempty"`
}

// Wait identifies a member that is holding up a rebalancing.
type Wait struct {
	Node    string  `json:"node"`
	Reason  string  `json:"why"` // why the member holds up the rebalancing, as a short phrase for operators
	Seconds float64 `json:"seconds"`
}

// Check is the result of one readiness check.
type Check struct {
	Name   string
	OK     bool
	Detail string
	// Warning marks a check that passes, but whose detail message /readyz must still show.
	Warning bool
	// OnlyFull marks a check that fails only for lack of disk space. The node still serves reads and removals.
	OnlyFull bool
}

// CheckSynced names the readiness check that warns while the node is still fetching its share of the data.
// The warning fails /readyz?synced but not /readyz, because the node can serve requests from other replicas
// meanwhile.
const CheckSynced = "synced"

// Nodes is the response to /nodes: the state of all nodes, as gathered by the responding node.
type Nodes struct {
	Node   string `json:"node"`
	ID     string `json:"cluster_id"`
	Access string `json:"access,omitempty"`
	Dev    bool   `json:"dev,omitempty"` // the nodes were started by "starling dev", so the routes under /dev/ can stop and start them
	Layout uint64 `json:"layout"`
	N      int    `json:"n"` // default number of replicas
	// Copies is a histogram: Copies[i] is the number of partitions with i replicas that are in sync, that is,
	// count toward read quorums.
	Copies   []int       `json:"copies"`
	Change   *Change     `json:"change"`
	Nodes    []NodeState `json:"nodes"`
	Findings any         `json:"findings"` // problems diagnosed by "starling doctor", most severe first
	// RoundTrips has an entry for each pair of zones between which the nodes have measured the round-trip time.
	RoundTrips []RoundTrip `json:"round_trips,omitempty"`
}

// NodeState is a node's own report of its state. For a node that did not reply, it holds only what the other
// nodes know.
type NodeState struct {
	Node

	// Warnings lists the readiness checks that pass with a warning.
	Warnings []string     `json:"warnings,omitempty"`
	Repairs  *RepairState `json:"repairs,omitempty"`
	Silent   string       `json:"silent,omitempty"` // if the node did not report its state, the reason
}

// Secrets is the response to /secrets: the cluster secrets that a node knows. It contains only fingerprints.
type Secrets struct {
	Node    string   `json:"node"`
	Secrets []Secret `json:"secrets"`
	// Problem says why the node is not using the secrets listed in its secret file. It is empty if the node
	// is.
	Problem string `json:"problem,omitempty"`
}

// Knows reports whether the node knows the secret with that fingerprint.
func (s Secrets) Knows(id string) bool {
	return slices.ContainsFunc(s.Secrets, func(one Secret) bool { return one.ID == id })
}

// Secret describes one cluster secret without revealing it.
type Secret struct {
	ID   string `json:"id"` // fingerprint of the secret
	Used bool   `json:"used"`
	// Until is the time by which all context tokens that the node signed with this secret will have expired.
	// It is nil if the node still signs with the secret, or never did.
	Until *time.Time `json:"contexts_until,omitempty"`
}

// StopVerdict says whether a node may be stopped now, and if not, why.
type StopVerdict struct {
	Node    string       `json:"node,omitempty"` // the node to be stopped; empty if the verdict applies to stopping any one member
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

// The reasons against stopping a node. All except StopTooFewReplicas can resolve without intervention.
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

// ExplainNoCluster returns the reason against stopping a node that has not joined a cluster.
func ExplainNoCluster(node string) StopReason {
	return StopReason{StopNoCluster, node, node + " has not joined a cluster yet, so it knows nothing about the other replicas"}
}
