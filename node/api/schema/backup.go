package schema

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// LookJSON is the answer of /backup/look.
type LookJSON struct {
	Node       string              `json:"node"`
	Hashes     int                 `json:"hash_version"`
	Deletes    map[string]uint64   `json:"deletes"`
	Partitions []PartitionLookJSON `json:"partitions"`
}

// PartitionLookJSON is what an owner has of a partition.
type PartitionLookJSON struct {
	Partition int      `json:"partition"`
	Reap      uint64   `json:"reap"`
	Tree      []byte   `json:"tree"` // of hashes, see [merkle.AppendTree]
	Away      []string `json:"away,omitempty"`
	Before    []string `json:"before"` // the owners that stand before this one; never null
	// Snapshot, Unsettled and NoQuorum are those of [backup.Look], if the request has snapshot=true.
	Snapshot  uint64 `json:"snapshot,omitempty,string"`
	Unsettled bool   `json:"unsettled,omitempty"`
	NoQuorum  bool   `json:"no_quorum,omitempty"`
}

// RestoreHead is the first line of what is sent to /backup/records: what the records were
// read under. Records follow it, as in a pack.
type RestoreHead struct {
	Reap    map[int]uint64    `json:"reap"`    // by the partition that a record names
	Deletes map[string]uint64 `json:"deletes"` // by bucket
	// Undelete asks to restore deleted data too, and divides the records that follow into batches.
	// Nodes of release 0.3 ignore it.
	Undelete []backup.KeyBatch `json:"undelete,omitempty"`
	// Deleted asks for the same without batches, as release 0.3 does. Lists and streams fail then.
	Deleted bool `json:"deleted,omitempty"`
	// Over says that everything is restored. No records follow.
	Over bool `json:"over,omitempty"`
}

// RestoredJSON is the answer to it.
type RestoredJSON struct {
	Restored uint64           `json:"restored"`
	There    uint64           `json:"there"`
	Deleted  []RestoreKeyJSON `json:"deleted"`
	Failed   []RestoreKeyJSON `json:"failed"`
	Expired  uint64           `json:"expired"`
	// Changed is never null. Nodes of release 0.3 omit it, and count records that were changed,
	// expired or deleted under There.
	Changed []RestoreKeyJSON `json:"changed"`
}

// RestoreKeyJSON names a record, and says why it was not restored.
type RestoreKeyJSON struct {
	Bucket string `json:"bucket"`
	Key    string `json:"key"`
	Kind   string `json:"item_kind,omitempty"`
	Item   string `json:"item,omitempty"`
	Error  string `json:"error,omitempty"`
	// Code is that of the error, where it has one: of overloaded and not_ready the record may
	// be restored in a moment.
	Code kv.Code `json:"code,omitempty"`
}

// BackupMade is what nodes are told once a backup of their cluster is complete.
type BackupMade struct {
	Time  time.Time `json:"time"`  // when it began
	Whole bool      `json:"whole"` // no owner was away
	// Before is when the backup before it began; null if the node was told of none.
	Before *time.Time `json:"before,omitempty"`
}

// ParseWants reads what [FormatWants] writes.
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
			return nil, fmt.Errorf("%.100q: use numbers of partitions, as 3,17, each with its leaves or without, as 3:ff00 and so on", part)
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

// FormatWants writes partitions with their leaves as the parameter partition has them.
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
