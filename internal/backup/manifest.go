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

// Hashes is the version of the digests that this release makes.
const Hashes = merkle.HashVersion

// The format of a manifest, and of all that it refers to. A backup gets the lowest one that can hold its records, so that
// release 0.3 can restore it if possible.
const (
	formatVersion   = 1
	formatLongNames = 2 // there may be items with long names: see [kv.StoredName]
)

// Manifest is one backup: what there was at a time, and where it is.
type Manifest struct {
	Format  int       `json:"format"`
	ID      string    `json:"id"`
	Time    time.Time `json:"time"` // when it began
	Cluster string    `json:"cluster_id"`
	Release string    `json:"release"`
	// Hashes is the [merkle.HashVersion] of the trees.
	Hashes int    `json:"hash_version"`
	Parts  []Part `json:"partitions"`
	Spans  []Span `json:"spans"`
	// Buckets are the properties of buckets, as GET /buckets shows them, and Deletes how
	// often each bucket had been deleted.
	Buckets []json.RawMessage `json:"buckets,omitempty"`
	Deletes map[string]uint64 `json:"deletes,omitempty"`
	// Keys counts the keys, and Records what they consist of: each item is a record.
	Keys    uint64 `json:"keys"`
	Records uint64 `json:"records"`
	Bytes   uint64 `json:"bytes"` // of all that it refers to, as it is stored
	New     uint64 `json:"new"`   // of these, what was written for it
	// Away are the owners that could not be asked, and of how many partitions.
	Away map[string]int `json:"away,omitempty"`
}

// Part is one partition.
type Part struct {
	Reap    uint64      `json:"reap,omitempty"` // its reap number before it was read
	Root    merkle.Node `json:"root,omitempty"` // the hash of its records
	Records uint64      `json:"records,omitempty"`
	Items   uint64      `json:"items,omitempty"` // of these, those beyond the first of each key
}

// Span is a row of partitions that have one index.
type Span struct {
	First int    `json:"first"`
	Last  int    `json:"last"`
	Index string `json:"index,omitempty"` // none if there are no records
	Bytes uint64 `json:"bytes,omitempty"` // of the index and its packs
}

// NoteKey raises the format of the backup if a record needs that.
func (m *Manifest) NoteKey(key kv.Key) {
	if key.HasLongName() {
		m.Format = formatLongNames
	}
}

// Encode writes the manifest.
func (m *Manifest) Encode() ([]byte, error) {
	m.Format, m.Hashes = max(m.Format, formatVersion), merkle.HashVersion
	return json.Marshal(m)
}

// DecodeManifest reads what [Manifest.Encode] writes.
func DecodeManifest(b []byte) (*Manifest, error) {
	if err := checkElements(b, maxManifestElements); err != nil {
		return nil, err
	}
	var m Manifest
	if err := json.Unmarshal(b, &m); err != nil {
		return nil, damaged(err)
	}
	switch space := len(m.Parts); {
	case m.Format < formatVersion || m.Format > formatLongNames:
		return nil, fmt.Errorf("the backup has format %d, this release knows formats up to %d: use the release that made it, %s",
			m.Format, formatLongNames, m.Release)
	case space == 0 || space > maxPartitions || space&(space-1) != 0:
		return nil, damaged(fmt.Errorf("%d partitions", space))
	}
	next := 0
	for _, s := range m.Spans {
		if s.First != next || s.Last < s.First || s.Last >= len(m.Parts) {
			return nil, damaged(errors.New("its spans do not follow one another"))
		}
		next = s.Last + 1
	}
	if next != len(m.Parts) {
		return nil, damaged(errors.New("its spans do not hold all partitions"))
	}
	return &m, nil
}

// Space returns the number of its partitions.
func (m *Manifest) Space() Space { return Space(len(m.Parts)) }

// Then returns the reap number of a partition with which a cluster compares its own: the
// one that the records were read under or, in another cluster than theirs, the one that
// its partitions began with.
func (m *Manifest) Then(cluster string, partition int) uint64 {
	if m.Cluster != cluster || partition < 0 || partition >= len(m.Parts) {
		return 0
	}
	return m.Parts[partition].Reap
}

// Over returns the partitions that have records of those from first to last of another
// number of partitions.
func (s Space) Over(first, last int, other Space) (from, to int) {
	if other >= s {
		wide := int(other / s)
		return first * wide, (last+1)*wide - 1
	}
	wide := int(s / other)
	return first / wide, last / wide
}

// spanRecords is about how many records one index has.
const spanRecords = 1 << 14

// Cut deals the partitions to spans, for about so many records. It keeps the spans of
// the backup before, if there is one, as long as these do: of a span that is the same
// nothing is written.
func Cut(space Space, records uint64, before []Span) []Span {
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
