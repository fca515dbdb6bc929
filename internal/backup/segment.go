package backup

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/merkle"
)

// segmentFormat is the format version of segments and their packs.
const segmentFormat = 1

// Link is a position in a chain: the sequence of segments that one run of a follower has stored.
type Link struct {
	Chain  string `json:"id"`
	Number uint64 `json:"number"`         // number of segments up to this position
	File   string `json:"file,omitempty"` // name of the last of them, which contains its hash
}

// Segment describes the difference between two consecutive restore points. It is the first line of a segment file. The changed
// records follow as written by [AppendSent], where the digest 0 stands for a removal.
//
// All records of one partition come from one snapshot, so their order within a segment does not matter.
type Segment struct {
	Format   int  `json:"format"`
	Previous Link `json:"previous"`
	// The restore point has every write that was acknowledged before Began, and none that was sent after Ended.
	Began time.Time `json:"began"`
	Ended time.Time `json:"ended"`
	// Interval is the planned time from Began to the follower's next pass.
	Interval time.Duration `json:"interval_ns,omitempty"`
	// Lagging replaces Began with an earlier time for some partitions.
	Lagging map[int]time.Time `json:"lagging,omitempty"`
	Changes []PartChange      `json:"partitions,omitempty"`
	Catalog *Catalog          `json:"catalog,omitempty"` // nil if it is unchanged
	// ReadAt is like [Manifest.ReadAt].
	ReadAt time.Time `json:"read_at,omitzero"`
	// Records and Unreachable describe the whole restore point, like the fields of a [Manifest].
	Records     uint64         `json:"records"`
	Unreachable map[string]int `json:"away,omitempty"`
}

// PartChange describes the new state of a partition in a segment.
type PartChange struct {
	Partial

	Partition int         `json:"partition"`
	Root      merkle.Node `json:"root,omitempty"`
	Reap      uint64      `json:"reap,omitempty"`
	// Gap is set while the partition has unread records that the chain has never had completely.
	Gap Gap `json:"gap,omitempty"`
	// Replaced lists the Merkle leaves that consist of only the records in this segment.
	Replaced []uint8 `json:"replaced,omitempty"`
	// Packs names the files with further records. Their records of other partitions must be ignored, because the follower may
	// have abandoned those partitions halfway.
	Packs []string `json:"packs,omitempty"`
}

// Oldest returns the time before which the restore point has every acknowledged write, in all partitions.
func (s *Segment) Oldest() time.Time {
	return slices.MinFunc(append(slices.Collect(maps.Values(s.Lagging)), s.Began), time.Time.Compare)
}

// Encode returns the first line of a segment file.
func (s *Segment) Encode() ([]byte, error) {
	s.Format = segmentFormat
	line, err := json.Marshal(s)
	return append(line, '\n'), err
}

// ReadSegment parses the first line of a segment file, and returns a reader for its records.
func ReadSegment(in io.Reader, space Space) (*Segment, *Reader, error) {
	records := &Reader{in: bufio.NewReader(in)} // most segments are small
	if err := records.readLine(); err != nil {
		return nil, nil, wrapDamaged(err)
	}
	if err := checkElements(records.raw.Bytes(), maxManifestElements); err != nil {
		return nil, nil, err
	}
	var s Segment
	if err := json.Unmarshal(records.raw.Bytes(), &s); err != nil {
		return nil, nil, wrapDamaged(err)
	}
	if s.Format != segmentFormat {
		return nil, nil, fmt.Errorf("the segment has the unknown format %d: use the release that stored it", s.Format)
	}
	for _, c := range s.Changes {
		if c.Partition < 0 || c.Partition >= int(space) {
			return nil, nil, wrapDamaged(fmt.Errorf("partition %d does not exist", c.Partition))
		}
	}
	return &s, records, nil
}

// IsFoldDue reports whether a chain should be folded into a new backup, given the time since its last backup, the size of the
// segments since then, and the size of that backup. Folding bounds the work of a restore.
func IsFoldDue(elapsed time.Duration, segmentBytes, backupBytes uint64) bool {
	return elapsed >= 24*time.Hour || (elapsed >= time.Hour && segmentBytes > backupBytes/4)
}
