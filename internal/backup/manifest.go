package backup

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/bits"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// HashVersion is the version of the digests that this release computes.
const HashVersion = merkle.HashVersion

// Format versions of a manifest and the files that it refers to. A backup uses the lowest version that can
// hold its records, so that release 0.3 can restore it if possible.
const (
	formatVersion   = 1
	formatLongNames = 2 // the backup may contain long member or field names; see [kv.StoredName]
)

// Manifest describes one backup: the state of the cluster, and the indexes that locate its records.
type Manifest struct {
	Format  int       `json:"format"`
	ID      string    `json:"id"`
	Time    time.Time `json:"time"` // when the backup began
	Cluster string    `json:"cluster_id"`
	Release string    `json:"release"`
	// Ended is a time after which no write in the backup was sent. It is zero in backups of release 0.5 and earlier.
	Ended time.Time `json:"ended,omitzero"`
	// ReadAt is set in a fold whose Time is held back by unread records. All other records have every write before it.
	ReadAt time.Time `json:"read_at,omitzero"`
	// Chain is the backup's position among the segments of the follower that stored it, if one did.
	Chain *Link `json:"chain,omitempty"`
	// Generation is inherited from the backup on which this one builds, and rises with a full backup or a repair. It is zero in
	// backups of releases before 0.7.
	Generation uint64 `json:"generation,omitempty"`
	// Hashes is the [merkle.HashVersion] of the Merkle trees.
	Hashes int    `json:"hash_version"`
	Parts  []Part `json:"partitions"`
	Spans  []Span `json:"spans"`
	// Buckets holds the properties of the buckets, as GET /buckets returns them. Deletes counts how often
	// each bucket had been deleted.
	Buckets []json.RawMessage `json:"buckets,omitempty"`
	Deletes map[string]uint64 `json:"deletes,omitempty"`
	// Keys counts the keys that clients saw at Time. Records counts all records, including collection items and tombstones.
	Keys    uint64 `json:"keys"`
	Records uint64 `json:"records"`
	Bytes   uint64 `json:"bytes"` // total size of the backup's files, including those shared with earlier backups
	New     uint64 `json:"new"`   // size of the files that this backup wrote itself; included in Bytes
	// Unreachable maps each replica that could not be reached to the number of partitions affected.
	Unreachable map[string]int `json:"away,omitempty"`
	// Assessed is false in backups from releases before 0.6, which record no gaps and count deleted keys in Keys.
	Assessed bool `json:"assessed,omitempty"`
	// Access is the encoded table of access tokens, if it was requested. It holds only the hashes of the tokens.
	Access []byte `json:"access,omitempty"`
	// IsOpen means that local clients needed no token. Releases before 0.6 never set it.
	IsOpen bool `json:"open,omitempty"`
	// Settings holds the shared settings of the nodes, which a standby compares with its own. Releases before 0.6 omit them.
	Settings map[string]string `json:"settings,omitempty"`
	// Peers lists the links of the buckets. Releases before 0.7 omit it.
	Peers []Peer `json:"links,omitempty"`
	// IsUndoPoint marks the backup that a rewind takes before it writes. It holds a mistake, so only its ID selects it.
	IsUndoPoint bool `json:"undo_point,omitempty"`
}

// Part summarizes one partition in a manifest.
type Part struct {
	Partial

	// Reap identifies the last round of tombstone garbage collection before the partition was read.
	Reap    uint64      `json:"reap,omitempty"`
	Root    merkle.Node `json:"root,omitempty"` // root of the Merkle tree of its records
	Records uint64      `json:"records,omitempty"`
	Items   uint64      `json:"items,omitempty"` // number of collection items: records minus keys
	Gap     Gap         `json:"gap,omitempty"`
}

// Span is a range of consecutive partitions that share one index.
type Span struct {
	First int    `json:"first"`
	Last  int    `json:"last"`
	Index string `json:"index,omitempty"` // file name of the index; empty if the span has no records
	Bytes uint64 `json:"bytes,omitempty"` // total size of the span's index file and record files
	// Keys counts the visible keys. The first of them expires at KeysUntil, in Unix milliseconds.
	Keys      uint64 `json:"keys,omitempty"`
	KeysUntil int64  `json:"keys_until,omitempty"`
}

// NoteKey raises the format version of the backup if the key has a long member or field name, which the older
// format cannot hold.
func (m *Manifest) NoteKey(key kv.Key) {
	if key.HasLongName() {
		m.Format = formatLongNames
	}
}

// Encode sets the version fields of the manifest and returns it as JSON.
func (m *Manifest) Encode() ([]byte, error) {
	m.Format, m.Hashes = max(m.Format, formatVersion), merkle.HashVersion
	text, err := json.Marshal(m)
	if len(text) > MaxManifestBytes {
		return nil, fmt.Errorf("the manifest exceeds the limit of %d MiB: back up without the access tokens", MaxManifestBytes>>20)
	}
	return text, err
}

// DecodeManifest parses and validates the output of [Manifest.Encode].
func DecodeManifest(b []byte) (*Manifest, error) {
	if err := checkElements(b, maxManifestElements); err != nil {
		return nil, err
	}
	var m Manifest
	if err := json.Unmarshal(b, &m); err != nil {
		return nil, wrapDamaged(err)
	}
	switch space := len(m.Parts); {
	case m.Format < formatVersion || m.Format > formatLongNames:
		return nil, fmt.Errorf("the backup has format %d, this release knows formats up to %d: use the release that made it, %s",
			m.Format, formatLongNames, m.Release)
	case space == 0 || space > maxPartitions || space&(space-1) != 0:
		return nil, wrapDamaged(fmt.Errorf("invalid number of partitions: %d", space))
	}
	next := 0
	for _, s := range m.Spans {
		if s.First != next || s.Last < s.First || s.Last >= len(m.Parts) {
			return nil, wrapDamaged(errors.New("the manifest's spans are not consecutive"))
		}
		next = s.Last + 1
	}
	if next != len(m.Parts) {
		return nil, wrapDamaged(errors.New("the manifest's spans do not cover all partitions"))
	}
	return &m, nil
}

// Space returns the number of partitions of the cluster that was backed up.
func (m *Manifest) Space() Space { return Space(len(m.Parts)) }

// ReapNumber returns the number of the tombstone garbage collection round during which a partition was backed
// up. A restoring cluster compares it with its current round, to tell whether tombstones may have been
// collected since. For any cluster other than the one that was backed up, ReapNumber returns 0, the initial
// round.
func (m *Manifest) ReapNumber(cluster string, partition int) uint64 {
	if m.Cluster != cluster || partition < 0 || partition >= len(m.Parts) {
		return 0
	}
	return m.Parts[partition].Reap
}

// MapRange converts a range of partition numbers from one cluster's partition count (s) to another's (other).
// It returns the smallest range that covers the same keys. For example, partitions 2 to 3 out of 8 become
// partitions 4 to 7 out of 16.
func (s Space) MapRange(first, last int, other Space) (from, to int) {
	if other >= s {
		wide := int(other / s)
		return first * wide, (last+1)*wide - 1
	}
	wide := int(s / other)
	return first / wide, last / wide
}

// spanRecords is the target number of records in a [Span], a range of partitions that share one index file.
const spanRecords = 1 << 14

// DivideSpans divides the partitions into ranges (spans) of about spanRecords records each. It keeps the
// previous backup's spans if their number is within a factor of four of the ideal, because an unchanged span
// need not be written again.
func DivideSpans(space Space, records uint64, before []Span) []Span {
	want := 1 << bits.Len64(records/spanRecords)
	want = min(want, int(space))
	if n := len(before); n > 0 && n <= 4*want && want <= 4*n && before[n-1].Last == int(space)-1 {
		want = n
	}
	out := make([]Span, want)
	for i := range out {
		out[i] = Span{First: i * int(space) / want, Last: (i+1)*int(space)/want - 1}
	}
	return out
}
