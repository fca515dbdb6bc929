package schema

import (
	"fmt"
	"math/bits"
	"time"
)

// RepairState is the response to /repairs: the state of a node's repair mechanisms, such as hinted handoff
// and anti-entropy. Ages are in seconds.
type RepairState struct {
	Node string `json:"node"`
	// Sync says whether this node's replies count toward read quorums, and if not, why.
	Sync  SyncState   `json:"standing"`
	Hints []HintState `json:"hints"` // pending hints, by target node
	// Found counts the keys that were found to differ between replicas since the node started. Healed counts
	// the keys that were repaired.
	Found  uint64 `json:"found"`
	Healed uint64 `json:"healed"`
	// OldestClean is the age, in seconds, of the stalest anti-entropy result: the longest time since one of
	// the node's partitions was last found identical to another replica's copy. It is null until every
	// partition has been found identical on all its replicas.
	OldestClean *float64 `json:"oldest_clean_seconds"`
	// Unmatched is present while some partition has never been found identical on all its replicas. It is the longest time, in
	// seconds, for which a partition has waited for such a result.
	Unmatched float64 `json:"unmatched_seconds,omitempty"`
	// Reads counts the keys that read repair has fixed.
	Reads uint64 `json:"read_repairs"`
	// Quarantined is the number of records in quarantine. They come from a disk that was rolled back, and are
	// neither served nor discarded.
	Quarantined uint64    `json:"quarantined"`
	Reap        ReapState `json:"reap"`
	// Run is the last repair that an operator started, or null if there was none.
	Run *RepairRun `json:"run"`
	// Machine describes the node's host.
	Machine *Machine `json:"machine"`
	// Copies says which of the node's partitions have kept their data, and which have lost it.
	Copies *CopyState `json:"copies,omitempty"`
	// LostFile describes a data file that was removed, truncated or replaced while the node ran. The node then refuses writes.
	LostFile string `json:"lost_file,omitempty"`
	// FailingJobs lists the background work that keeps failing.
	FailingJobs []FailingJob `json:"failing_jobs,omitempty"`
	// Backup is the last backup of the cluster that was reported to the node, or null if none was.
	Backup *BackupInfo `json:"backup"`
	// ExpiringTokens lists up to 20 access tokens in use that expire within two weeks, earliest first.
	ExpiringTokens []ExpiringToken `json:"expiring_tokens,omitempty"`
	// WithoutHomes lists the Redis databases that are not linearizable, because no single replica (a home)
	// orders each key's writes. Each map value says why homes cannot be turned on, or is empty if they can.
	WithoutHomes map[string]string `json:"databases_without_homes,omitempty"`
	// DefaultN is the node's default replication factor.
	DefaultN int `json:"default_n,omitempty"`
	// SmallerN lists each n that some keys of the cluster may have although their bucket's n is larger. It is absent before release 0.9.
	SmallerN []int    `json:"smaller_n,omitempty"`
	Settings Settings `json:"settings,omitzero"`
	// UnstableHomes lists the partitions that the node took over from another home (leader) at least four times in the last
	// five minutes.
	UnstableHomes []int `json:"unstable_homes,omitempty"`
	// Links describes the node's part in each link to another cluster.
	Links []LinkState `json:"links,omitempty"`
}

// LinkState says how far one node has sent the changes of a bucket to another cluster, the peer.
type LinkState struct {
	Bucket string `json:"bucket"`
	Peer   string `json:"peer"`
	// State is adding, active or removing.
	State string `json:"state"`
	// Lag is the age of the oldest change that may be unsent.
	Lag float64 `json:"lag_seconds"`
	// Behind counts the partitions that a first copy, or catching up, must still scan.
	Behind     int `json:"behind"`
	Partitions int `json:"partitions"`
	// Obstacle names what blocks an active link, if anything does.
	Obstacle string `json:"obstacle,omitempty"`
	// Reason explains the obstacle, or a state other than active.
	Reason string `json:"reason,omitempty"`
}

// SyncState says whether a node's replies count toward read quorums.
type SyncState struct {
	Registered bool `json:"registered"` // enough members have acknowledged the node's latest startup
	// number of partitions that are catching up after data loss, and do not count toward read quorums
	CatchingUp           int    `json:"fallen"`
	Partitions           int    `json:"partitions"` // number of partitions that the node owns
	CatchingUpPartitions []int  `json:"fallen_partitions,omitempty"`
	Cause                string `json:"cause,omitempty"`
	Suspect              int    `json:"doubted"` // number of key ranges that contain damaged records
	// number of records that the node has fetched since startup to catch up after data loss
	Pulled uint64 `json:"pulled"`
	// Rebuild is present while a nearly empty node copies its records in bulk.
	Rebuild *Rebuild `json:"rebuild,omitempty"`
}

// Rebuild is the progress of a bulk copy.
type Rebuild struct {
	Copied      uint64  `json:"copied"`       // number of records
	Left        uint64  `json:"left"`         // estimated number of records; 0 while the copy is being added to the store
	SecondsLeft float64 `json:"seconds_left"` // at the recent rate; 0 if that is unknown
}

// Describe returns the progress in words, such as "40%, about 2m30s left".
func (r Rebuild) Describe() string {
	switch percent := 100 * r.Copied / max(r.Copied+r.Left, 1); {
	case r.Left == 0:
		return "finishing"
	case r.SecondsLeft == 0:
		return fmt.Sprintf("%d%%", percent)
	default:
		return fmt.Sprintf("%d%%, about %s left", percent, time.Duration(r.SecondsLeft)*time.Second)
	}
}

// FailingJob is background work that keeps failing.
type FailingJob struct {
	Name    string  `json:"name"`
	Action  string  `json:"action"` // the work in words, such as "store or read hints"
	Remedy  string  `json:"remedy"`
	Error   string  `json:"error"`   // error of the last attempt
	Seconds float64 `json:"seconds"` // time since the first failed attempt
}

// HintState describes the hints that wait for delivery to one node.
type HintState struct {
	Node    string  `json:"node"`
	Count   uint64  `json:"count"`
	Bytes   uint64  `json:"bytes"`
	Oldest  float64 `json:"oldest_seconds"`
	Dropped uint64  `json:"dropped"` // hints dropped for lack of space; anti-entropy repairs those keys
}

// ReapState is the state of tombstone garbage collection.
type ReapState struct {
	Reaped  uint64   `json:"reaped"`
	Waiting float64  `json:"waiting_seconds"` // age of the oldest tombstone that is due for garbage collection
	Missing []string `json:"missing,omitempty"`
	// Blocked is the number of seconds for which tombstone garbage collection has been unable to proceed. The
	// Waiting field is not a measure of that, because it includes the time for which every tombstone is kept
	// anyway (the setting reap-after).
	Blocked float64 `json:"blocked_seconds,omitempty"`
	// Avoidable names up to eight buckets whose garbage waits only for members that replicas_only would leave out.
	Avoidable []string `json:"avoidable,omitempty"`
}

// RepairRun is the progress of a repair that an operator started.
type RepairRun struct {
	Began  time.Time `json:"began"`
	Done   int       `json:"done"`  // number of finished comparisons; each compares one partition with one other node
	Total  int       `json:"total"` // number of comparisons in the whole repair
	Keys   uint64    `json:"keys"`  // keys that differed between replicas
	Healed uint64    `json:"healed"`
	Bytes  uint64    `json:"bytes"` // bytes that the repair has exchanged with other nodes
	Ended  bool      `json:"ended"`
	Error  string    `json:"error,omitempty"`
}

// Machine describes a node's host and its connectivity to the other members.
type Machine struct {
	// Uptime is how long the node has been running.
	Uptime float64 `json:"uptime_seconds,omitempty"`
	// OpenFiles is the process's limit on open files. FilesNeeded is how many the node needs for its data and
	// some clients.
	OpenFiles   uint64 `json:"open_files"`
	FilesNeeded uint64 `json:"open_files_needed"`
	// DiskFree is the free disk space. Below DiskMinimum, the node refuses writes.
	DiskFree    uint64 `json:"disk_free_bytes"`
	DiskMinimum uint64 `json:"disk_least_bytes"`
	// DiskResume is the free space at which a full node accepts writes again.
	DiskResume uint64 `json:"disk_resume_bytes,omitempty"`
	// DiskInMemory means that the data directory is on a file system that a reboot erases.
	DiskInMemory bool `json:"disk_in_memory,omitempty"`
	// Development is set on the nodes of a development cluster.
	Development bool        `json:"development,omitempty"`
	MemoryLimit MemoryLimit `json:"memory_limit,omitzero"`
	// Pauses counts how often the process did not run for 100 ms or more in the last five minutes. Paused is the total time.
	Pauses    int        `json:"pauses,omitempty"`
	Paused    float64    `json:"paused_seconds,omitempty"`
	Resources *Resources `json:"resources,omitempty"`
	// Indexes names the secondary indexes that the node knows, each as BUCKET NAME.
	Indexes []string `json:"indexes,omitempty"`
	// Unverified lists, by bucket, the unique indexes that are not known to be free of duplicates.
	Unverified map[string][]Index `json:"unverified_indexes,omitempty"`
	// Quotas lists the buckets that have a quota.
	Quotas []QuotaState `json:"quotas,omitempty"`
	// Sync is how long recent writes typically took to sync to disk, or 0 before the first such write.
	Sync float64 `json:"sync_seconds"`
	// ClockAhead is how far the node's clock is ahead of most members' clocks.
	ClockAhead float64 `json:"clock_ahead_seconds"`
	// CertificateExpiry is when the node's TLS certificate for clients expires. CertificateFile is the file
	// that the operator has supplied, or empty if the node issues and renews its own certificate.
	CertificateExpiry time.Time `json:"certificate_end"`
	CertificateFile   string    `json:"certificate_file,omitempty"`
	// Unreachable lists the members to which this node cannot connect.
	Unreachable []UnreachablePeer `json:"unreached,omitempty"`
	// GossipBlocked lists the live nodes that do not reply to this node's UDP gossip packets.
	GossipBlocked []string `json:"deaf,omitempty"`
	// NameConflicts lists the node names that a different data directory recently tried to claim. Either the
	// node's disk was emptied, or a second node was given the same name.
	NameConflicts []string `json:"usurped,omitempty"`
	// OtherCluster is the gossip address of a node in a second cluster that runs on copies of the same disks.
	OtherCluster string `json:"other_cluster,omitempty"`
	// RoundTrips gives the network's round-trip time to the nearest connected member of each other zone, by zone.
	RoundTrips map[string]float64 `json:"round_trip_seconds,omitempty"`
}

// Resources is the disk space, memory and client connections that a node uses.
type Resources struct {
	DiskUsed         uint64 `json:"disk_used_bytes"`  // space that the data directory occupies
	DiskTotal        uint64 `json:"disk_total_bytes"` // size of the file system that holds the data directory
	Memory           uint64 `json:"memory_bytes"`     // resident memory, without mapped files
	HTTPConnections  int    `json:"http_connections"` // connections to the client port
	RedisConnections int    `json:"redis_connections"`
}

// UnreachablePeer is a member to which a node cannot connect.
type UnreachablePeer struct {
	Node    string `json:"node"`
	Address string `json:"address"` // address that the node dials
	// Reason is "refused" if nothing listens at the address, and "silent" if nothing responds. Otherwise it
	// says why the handshake failed, such as "secret".
	Reason string `json:"why"`
	// Inbound is true if the member has a connection to this node, which proves that the member is running.
	Inbound bool `json:"calls,omitempty"`
}

// Values of [UnreachablePeer.Reason]. UnreachableSecret means that the two nodes have different cluster
// secrets. UnreachableTimeout means that the member accepted the connection, but did not finish the handshake.
const (
	UnreachableRefused = "refused"
	UnreachableSilent  = "silent"
	UnreachableSecret  = "secret"
	UnreachableVersion = "version" // the releases of the two nodes are too far apart
	UnreachableTimeout = "timeout"
)

// CopyState says which of a node's partitions still hold the cluster's data, and which may have lost it to
// disk failures.
type CopyState struct {
	// Intact holds the partitions whose data the node has kept, or has copied from a node that kept it.
	Intact PartitionSet `json:"intact_bitmap"`
	// Lost lists the partitions whose replicas have all lost their disks. A partition stays listed until an
	// operator acknowledges the loss. LostSince is when the node found the first of them.
	Lost      []int     `json:"lost_partitions,omitempty"`
	LostSince time.Time `json:"lost_since,omitzero"`
}

// PartitionSet is a bitmap in which partition p is bit p%8 of byte p/8. In JSON it is base64.
type PartitionSet []byte

// Has reports whether the partition is in the set.
func (s PartitionSet) Has(p int) bool { return p/8 < len(s) && s[p/8]&(1<<(p%8)) != 0 }

// Add adds a partition and, like append, returns the updated set.
func (s PartitionSet) Add(p int) PartitionSet {
	for len(s) <= p/8 {
		s = append(s, 0)
	}
	s[p/8] |= 1 << (p % 8)
	return s
}

// Remove removes a partition from the set.
func (s PartitionSet) Remove(p int) {
	if s.Has(p) {
		s[p/8] &^= 1 << (p % 8)
	}
}

// List returns the partitions in ascending order.
func (s PartitionSet) List() (partitions []int) {
	for i, b := range s {
		for ; b != 0; b &= b - 1 {
			partitions = append(partitions, 8*i+bits.TrailingZeros8(b))
		}
	}
	return partitions
}

// Compaction is the response of /compact: the state of a node's latest full compaction.
type Compaction struct {
	Running bool   `json:"running"`
	Skipped bool   `json:"skipped,omitempty"` // nothing was done, because too little data is obsolete
	Before  uint64 `json:"bytes_before"`
	After   uint64 `json:"bytes_after"` // 0 while the compaction runs
	Error   string `json:"error,omitempty"`
}

// MemoryLimit is a node's soft memory limit, with the range in which it should lie.
type MemoryLimit struct {
	Bytes     uint64 `json:"bytes"`           // 0 means no limit
	Needed    uint64 `json:"needed_bytes"`    // with a lower limit, the garbage collector runs constantly
	Available uint64 `json:"available_bytes"` // memory of the machine or container at startup, or 0 if it is unknown
}
