package link

import "time"

// Obstacle names what keeps a node from sending. Programs match these names.
type Obstacle string

// The obstacles. Only ObstaclePaused, ObstacleRolledBack and ObstaclePeerRolledBack last after their cause has gone.
const (
	ObstacleStarting       Obstacle = "starting"         // the node waits for its first heartbeat, a refill or a handoff
	ObstacleUnreachable    Obstacle = "unreachable"      // no node of the peer replies
	ObstacleRefused        Obstacle = "refused"          // the peer does not accept the token, or does not know the link
	ObstacleClock          Obstacle = "clock"            // the clusters' clocks differ by more than a minute
	ObstacleRolledBack     Obstacle = "rolled_back"      // this cluster was rolled back or cloned
	ObstaclePeerRolledBack Obstacle = "peer_rolled_back" // the peer was rolled back or cloned
	ObstaclePaused         Obstacle = "paused"           // this cluster has lost most replicas of a partition
	ObstacleLocal          Obstacle = "local"            // this cluster cannot read some records from a majority, or store its positions
	ObstaclePeer           Obstacle = "peer"             // the peer cannot store some records on a majority
)

// ErrPaused is the error of [Config.CheckLoss] that shows as [ObstaclePaused].
var ErrPaused error = &obstacleError{ObstaclePaused, "most replicas of some partitions were removed or have lost data, " +
	"so this cluster may hold deleted values: export the bucket and let this cluster join again, " +
	"or run starling link resync here to send such values too"}

// Status describes one node's part in one link.
type Status struct {
	Counts

	Bucket string
	Peer   string // the peer's name
	Link   uint64 // the link's ID

	// Lag is the age of the node's oldest position: the peer has every change that this node stored earlier.
	Lag time.Duration
	// Behind counts the partitions that must be scanned, out of Partitions. After a restart, that is all of them.
	Behind, Partitions int
	// Assigned counts the partitions of which the node is the first sender, and Uncopied those of them that have no position yet.
	// They show the progress of a first copy or a resync.
	Assigned, Uncopied int
	// Obstacle is empty while the node can send everything. Reason describes it, and names the remedy.
	Obstacle Obstacle
	Reason   string
	// IsConnected is true if a recent heartbeat has shown that neither cluster was rolled back or cloned.
	IsConnected bool
	// Address is the address of the peer that the node tries first. It is empty until the first call has ended.
	Address string
}

// Counts holds the totals since the node started or the link was added.
type Counts struct {
	Heartbeats, Offers, Merges uint64 // requests sent
	Offered, Sent              uint64 // records that this node has offered, and that the peer has stored
	Received                   uint64 // records that this node has received from the peer and stored on a majority
}
