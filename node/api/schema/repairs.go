package schema

import (
	"math/bits"
	"time"
)

// RepairState is how far this node's replicas are from those of others, as far
// as it knows. Ages are in seconds.
type RepairState struct {
	Node string `json:"node"`
	// Standing says whether readers may count this node, and why not.
	Standing StandingState `json:"standing"`
	Hints    []HintState   `json:"hints"` // by node that they are owed to
	// Found and Healed count keys that were seen to differ, and that were made
	// equal, since the start.
	Found  uint64 `json:"found"`
	Healed uint64 `json:"healed"`
	// OldestClean is the age of the oldest comparison, over all partitions and
	// other owners, that found nothing; null before each has had one.
	OldestClean *float64 `json:"oldest_clean_seconds"`
	// Reads counts the keys that reads had repaired.
	Reads uint64 `json:"read_repairs"`
	// Quarantined counts the records in quarantine at the moment, those of a disk
	// that was set back: neither served nor discarded.
	Quarantined uint64    `json:"quarantined"`
	Reap        ReapState `json:"reap"`
	// Run is the last repair that was asked for; null if none was.
	Run *RepairRun `json:"run"`
	// Machine is how the node's machine is; null from nodes of the previous release.
	Machine *Machine `json:"machine"`
	// Copies says whether data was lost. It is absent on nodes of release 0.3.
	Copies *CopyState `json:"copies,omitempty"`
	// Backup is the last backup of the cluster that the node was told of; null if it was of none.
	Backup *BackupMade `json:"backup"`
	// Homeless are the databases for clients of Redis whose keys have no homes, with what speaks
	// against homes; empty: nothing does.
	Homeless map[string]string `json:"databases_without_homes,omitempty"`
}

// StandingState says whether readers may count a node.
type StandingState struct {
	Registered bool   `json:"registered"` // enough members know of this start
	Fallen     int    `json:"fallen"`     // partitions that are not counted yet
	Partitions int    `json:"partitions"` // that the node owns
	FallenIn   []int  `json:"fallen_partitions,omitempty"`
	Cause      string `json:"cause,omitempty"`
	Doubted    int    `json:"doubted"` // ranges of keys with damaged records
	Pulled     uint64 `json:"pulled"`  // records fetched to catch up, since the start
}

// HintState is what is owed to one node.
type HintState struct {
	Node    string  `json:"node"`
	Count   uint64  `json:"count"`
	Bytes   uint64  `json:"bytes"`
	Oldest  float64 `json:"oldest_seconds"`
	Dropped uint64  `json:"dropped"` // for lack of room, left to comparisons
}

// ReapState is how deletes are removed for good.
type ReapState struct {
	Reaped  uint64   `json:"reaped"`
	Waiting float64  `json:"waiting_seconds"` // of the delete that is due the longest
	Missing []string `json:"missing,omitempty"`
	// Blocked is how long garbage collection has been blocked. Waiting is the age of a delete, so it
	// starts at reap-after.
	Blocked float64 `json:"blocked_seconds,omitempty"`
}

// RepairRun is one repair that was asked for.
type RepairRun struct {
	Began time.Time `json:"began"`
	Done  int       `json:"done"`  // comparisons of a partition with a node
	Total int       `json:"total"` // of them
	Keys  uint64    `json:"keys"`  // that differed
	Heal  uint64    `json:"healed"`
	Bytes uint64    `json:"bytes"` // that were exchanged
	Ended bool      `json:"ended"`
	Error string    `json:"error,omitempty"`
}

// Machine is what a node tells of its machine, and of its way to other members.
type Machine struct {
	// Uptime is how long the node has been running. It is absent on nodes of release 0.3.
	Uptime float64 `json:"uptime_seconds,omitempty"`
	// OpenFiles is how many files the process may have open, and FilesNeeded how many its data
	// and some clients take.
	OpenFiles   uint64 `json:"open_files"`
	FilesNeeded uint64 `json:"open_files_needed"`
	// DiskFree is the free space, and DiskLeast that below which writes are refused.
	DiskFree  uint64 `json:"disk_free_bytes"`
	DiskLeast uint64 `json:"disk_least_bytes"`
	// Sync is what most of the latest synced writes took; 0 before the first.
	Sync float64 `json:"sync_seconds"`
	// ClockAhead is how far the clock is ahead of those of most members.
	ClockAhead float64 `json:"clock_ahead_seconds"`
	// CertificateEnd is when the certificate ends that clients are shown, and CertificateFile
	// where an operator keeps it; empty: the node makes its own, and another one in time.
	CertificateEnd  time.Time `json:"certificate_end"`
	CertificateFile string    `json:"certificate_file,omitempty"`
	// Unreached are the members to which this node can make no connection.
	Unreached []Unreached `json:"unreached,omitempty"`
	// Deaf are the nodes that are alive, and with which gossip loses all packets.
	Deaf []string `json:"deaf,omitempty"`
	// Usurped are the names of nodes for which another data directory was refused of late: their
	// disk was emptied, or another node was given the name.
	Usurped []string `json:"usurped,omitempty"`
}

// Unreached is a member to which a node can make no connection.
type Unreached struct {
	Node    string `json:"node"`
	Address string `json:"address"` // where the node looks for it
	// Why is "refused" if nothing listens there, "silent" if nothing answers, or the reason
	// for which one of the two declines the other, such as "secret".
	Why string `json:"why"`
	// Calls says that the member has a connection to the node: so the member runs.
	Calls bool `json:"calls,omitempty"`
}

// The values of Why that name no refusal of a handshake, and the one for another secret.
const (
	UnreachedRefused = "refused"
	UnreachedSilent  = "silent"
	UnreachedSecret  = "secret"
)

// CopyState says whether a node's copies of partitions descend from the cluster's original data.
type CopyState struct {
	// Intact are the partitions whose data the node has kept, or has copied from a node that had.
	Intact PartitionSet `json:"intact_bitmap"`
	// Lost are the partitions of which every replica lost its disk, until an operator acknowledges
	// that. LostSince is when the node found the first of them.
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
