package schema

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// BackupTrees is the response to /backup/look: one node's Merkle trees of the requested partitions.
type BackupTrees struct {
	Node        string            `json:"node"`
	HashVersion int               `json:"hash_version"`
	Deletes     map[string]uint64 `json:"deletes"`
	Partitions  []PartitionTree   `json:"partitions"`
}

// PartitionTree summarizes one replica's copy of a partition for a backup.
type PartitionTree struct {
	Partition     int      `json:"partition"`
	Reap          uint64   `json:"reap"`
	Tree          []byte   `json:"tree"` // hash tree, encoded by [merkle.AppendTree]
	Unreachable   []string `json:"away,omitempty"`
	EarlierOwners []string `json:"before"` // replicas before this node in the partition's preference list; never null
	// UnreadN lists the replication factors of which all replicas were unreachable, in some active ring layout.
	UnreadN []int `json:"unread_n,omitempty"`
	// Snapshot, Unsettled and NoQuorum are set only if the request has snapshot=true. Snapshot is the id of
	// the storage snapshot that the tree describes. Unsettled and NoQuorum warn that it may be inconsistent;
	// see [backup.Summary].
	Snapshot  uint64 `json:"snapshot,omitempty,string"`
	Unsettled bool   `json:"unsettled,omitempty"`
	NoQuorum  bool   `json:"no_quorum,omitempty"`
	// NoQuorumN, if present, confines both warnings to the linearizable buckets with these replication factors.
	NoQuorumN []int `json:"no_quorum_n,omitempty"`
	// Home names the replica from which to request the snapshot instead. It is set only if the request has redirect=true.
	Home string `json:"home,omitempty"`
}

// RestoreHeader is the first line of the body of PUT /backup/records. It describes the state of the cluster
// when the backup was made. The records follow, in the format of a backup's pack files.
type RestoreHeader struct {
	Reap    map[int]uint64    `json:"reap"`    // number of the last tombstone garbage collection round, by partition
	Deletes map[string]uint64 `json:"deletes"` // number of times that each bucket had been deleted before the backup, by bucket name
	// Undelete, if set, makes the node also restore data that was deleted since the backup. Each entry
	// describes one batch of the records that follow, all of which belong to one key.
	Undelete []backup.KeyBatch `json:"undelete,omitempty"`
	// NonAtomic lets the node write a deleted key in several steps, between which clients see a part of it.
	NonAtomic bool `json:"non_atomic,omitempty"`
	// Finished marks the end of the restore. No records follow.
	Finished bool `json:"over,omitempty"`
	// Source, in the request that begins a restore, names the backup for the node to remember.
	Source *RestoredBackup `json:"source,omitempty"`
}

// RestoredBackup describes a backup that was restored into a cluster. A later restore of an older backup uses it to leave
// out the data that was deleted between the two.
type RestoredBackup struct {
	Cluster string    `json:"cluster_id"` // the cluster that was backed up
	ID      string    `json:"id"`
	Time    time.Time `json:"time"` // when the backup began
	// Bucket, Prefix and Key are set if only a part was restored. Prefix and Key are percent-encoded.
	Bucket string `json:"bucket,omitempty"`
	Prefix string `json:"prefix,omitempty"`
	Key    string `json:"key,omitempty"`
}

// AccessBackup is the body of /backup/access.
type AccessBackup struct {
	Table []byte `json:"table"` // the encoded table of access tokens, which holds only their hashes
}

// RestoreResult is the response to PUT /backup/records. It reports which records of the backup were restored,
// and why the others were not.
type RestoreResult struct {
	Restored uint64       `json:"restored"`
	Present  uint64       `json:"there"`
	Deleted  []RestoreKey `json:"deleted"`
	Failed   []RestoreKey `json:"failed"`
	Expired  uint64       `json:"expired"`
	// Changed lists the records that were not restored because newer data has replaced them.
	Changed []RestoreKey `json:"changed"`
	// WasRestoring is true if a restore had already suspended garbage collection before this request.
	WasRestoring bool `json:"was_restoring,omitempty"`
	// Sources lists the backups that were restored before. It is set only for a dry run without records.
	Sources []RestoredBackup `json:"sources,omitempty"`
}

// RestoreKey identifies a record that was not restored, with the error if there was one.
type RestoreKey struct {
	Bucket string `json:"bucket"`
	Key    string `json:"key"`
	Kind   string `json:"item_kind,omitempty"`
	Item   string `json:"item,omitempty"`
	Error  string `json:"error,omitempty"`
	// Code is the error's code, if it has one. If it is "overloaded" or "not_ready", a retry may succeed.
	Code kv.Code `json:"code,omitempty"`
	// NeedsHome marks a record under "deleted" that was not deleted, but cannot be merged because its bucket has a unique index. Send it
	// again with "undelete".
	NeedsHome bool `json:"needs_home,omitempty"`
}

// BackupInfo describes a completed backup. The backup command sends it to the nodes.
type BackupInfo struct {
	Time     time.Time `json:"time"`  // when the backup started
	Complete bool      `json:"whole"` // all replicas were reachable during the backup
	// These fields count the incomplete partitions: those whose data the cluster had lost, those of which too few replicas
	// were read, and those that may hold part of an atomic change.
	Lost         int `json:"lost_partitions,omitempty"`
	Unread       int `json:"unread_partitions,omitempty"`
	Inconsistent int `json:"inconsistent_partitions,omitempty"`
	// Point is the time of the oldest partition in the last restore point that a follower has reported.
	Point *time.Time `json:"point,omitempty"`
	// Previous is when the preceding backup started, or null if the node knows of none.
	Previous *time.Time `json:"before,omitempty"`
}

// ParseWants parses the query parameter "partition" of the backup routes, which selects the data to read. See
// [FormatWants] for the format.
func ParseWants(v string) ([]backup.Want, error) {
	var out []backup.Want
	for part := range strings.SplitSeq(v, ",") {
		selection, id, pinned := strings.Cut(part, "@")
		number, leaves, hasLeaves := strings.Cut(selection, ":")
		partition, err := strconv.ParseUint(number, 10, 16)
		bits := bytes.Repeat([]byte{0xff}, merkle.Leaves/8)
		if hasLeaves && err == nil {
			bits, err = hex.DecodeString(leaves)
		}
		if err != nil || len(bits) != merkle.Leaves/8 {
			return nil, fmt.Errorf("%.100q: use partition numbers such as 3,17, each optionally followed by : and a hex bitmap of leaves", part)
		}
		w := backup.Want{Partition: int(partition)}
		if pinned {
			if w.Snapshot, err = strconv.ParseUint(id, 10, 64); err != nil {
				return nil, fmt.Errorf("%.100q: @ must be followed by the id of a snapshot from /backup/look", part)
			}
		}
		for leaf := range merkle.Leaves {
			if bits[leaf/8]>>(leaf%8)&1 != 0 {
				w.Leaves = append(w.Leaves, uint8(leaf))
			}
		}
		out = append(out, w)
	}
	return out, nil
}

// FormatWants formats the parameter "partition" of the backup routes: a comma-separated list of partition
// numbers. A number may be followed by ":" and a hexadecimal bitmap of hash tree leaves, and by "@" and a
// snapshot id.
func FormatWants(wants []backup.Want) string {
	parts := make([]string, len(wants))
	for i, w := range wants {
		parts[i] = strconv.Itoa(w.Partition)
		if len(w.Leaves) != merkle.Leaves {
			var bits [merkle.Leaves / 8]byte
			for _, leaf := range w.Leaves {
				bits[leaf/8] |= 1 << (leaf % 8)
			}
			parts[i] += ":" + hex.EncodeToString(bits[:])
		}
		if w.Snapshot != 0 {
			parts[i] += "@" + strconv.FormatUint(w.Snapshot, 10)
		}
	}
	return strings.Join(parts, ",")
}

// FormatAfter returns the parameter after of GET /backup/records, which continues behind the record with the given key.
func FormatAfter(key kv.Key) string {
	return base64.RawURLEncoding.EncodeToString(kv.AppendKey(nil, key))
}

// ParseAfter parses the output of [FormatAfter].
func ParseAfter(text string) (kv.Key, error) {
	encoded, err := base64.RawURLEncoding.DecodeString(text)
	rd := wire.NewReader(encoded)
	key := kv.ReadKey(rd)
	if err != nil || rd.Close() != nil {
		return kv.Key{}, errors.New("not an encoded key: omit it to read from the start")
	}
	return key, nil
}
