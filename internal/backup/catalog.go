package backup

import (
	"bytes"
	"cmp"
	"encoding/json"
	"maps"
	"math"
	"slices"
	"time"
)

// Catalog is the part of a restore point that belongs to no partition. Its fields are those of a [Manifest].
type Catalog struct {
	Buckets  []json.RawMessage `json:"buckets,omitempty"`
	Deletes  map[string]uint64 `json:"deletes,omitempty"`
	Access   []byte            `json:"access,omitempty"`
	IsOpen   bool              `json:"open,omitempty"`
	Settings map[string]string `json:"settings,omitempty"`
	Peers    []Peer            `json:"links,omitempty"`
}

// Peer describes the link of a bucket to another cluster. Nothing restores a link from it: it serves to warn an operator before a
// promotion or a rewind.
type Peer struct {
	Bucket string `json:"bucket"`
	Name   string `json:"peer,omitempty"` // empty if the cluster has not reported it
	// IncomingLag is the age, in seconds, of the oldest write of the peer that may not have arrived. It is 0 if that is unknown, as
	// when the link is down.
	IncomingLag int `json:"incoming_lag_seconds,omitempty"`
}

// UsualLag is the smallest [Peer.IncomingLag], which a healthy link does not exceed.
const UsualLag = 5

// RoundLag rounds a lag up to UsualLag times a power of two, so that a follower rarely has to store a new catalog for it.
func RoundLag(seconds float64) int {
	lag := UsualLag
	for float64(lag) < min(seconds, math.MaxInt32/2) {
		lag *= 2
	}
	return lag
}

// DescribePeer returns the peer's name for a message.
func (p Peer) DescribePeer() string { return cmp.Or(p.Name, "another cluster") }

// CombineLags returns the later peers, each with the worse of its two lags.
func CombineLags(earlier, later []Peer) []Peer {
	later = slices.Clone(later)
	for i := range later {
		p := &later[i]
		for _, e := range earlier {
			if e.Bucket == p.Bucket && e.Name == p.Name && p.IncomingLag != 0 && (e.IncomingLag == 0 || e.IncomingLag > p.IncomingLag) {
				p.IncomingLag = e.IncomingLag
			}
		}
	}
	return later
}

// Catalog returns the backup's catalog.
func (m *Manifest) Catalog() Catalog {
	return Catalog{m.Buckets, m.Deletes, m.Access, m.IsOpen, m.Settings, m.Peers}
}

// SetCatalog replaces the backup's catalog.
func (m *Manifest) SetCatalog(c Catalog) {
	m.Buckets, m.Deletes, m.Access, m.IsOpen, m.Settings, m.Peers = c.Buckets, c.Deletes, c.Access, c.IsOpen, c.Settings, c.Peers
}

// CatalogTracker decides which catalog each restore point of a chain gets.
//
// A bucket's deletion must wait for the partitions. Suppose that a partition lags, and that a bucket is deleted meanwhile. The
// restore point still has that partition's keys. With the current catalog, they would have no bucket properties, and a restore
// would take them for keys that were written after the deletion.
type CatalogTracker struct {
	buckets map[string]trackedBucket
	stored  Catalog
}

type trackedBucket struct {
	properties json.RawMessage
	missing    time.Time // when the bucket was first found missing; zero while it exists
	deletes    uint64
	counted    time.Time // when deletes last rose
}

// NewCatalogTracker returns the tracker for a chain that begins with the backup m.
func NewCatalogTracker(m *Manifest) *CatalogTracker {
	t := &CatalogTracker{buckets: make(map[string]trackedBucket), stored: m.Catalog()}
	t.noteCatalog(t.stored, m.Time)
	return t
}

// Advance returns the catalog of the next restore point, or nil if it is unchanged. The cluster's current catalog must have been
// fetched after the point's snapshots, so that it describes every new bucket.
func (t *CatalogTracker) Advance(current Catalog, point *Segment) *Catalog {
	t.noteCatalog(current, point.Ended)
	next, oldest := current, point.Oldest()
	next.Buckets, next.Deletes = nil, make(map[string]uint64)
	maps.Copy(next.Deletes, t.stored.Deletes)
	for _, name := range slices.Sorted(maps.Keys(t.buckets)) {
		b := t.buckets[name]
		if b.properties != nil && (b.missing.IsZero() || oldest.Before(b.missing)) {
			next.Buckets = append(next.Buckets, b.properties)
		}
		if b.deletes > 0 && !oldest.Before(b.counted) {
			next.Deletes[name] = b.deletes
		}
	}
	sameBuckets := slices.EqualFunc(next.Buckets, t.stored.Buckets, func(a, b json.RawMessage) bool { return bytes.Equal(a, b) })
	sameAccess := bytes.Equal(next.Access, t.stored.Access) && next.IsOpen == t.stored.IsOpen
	sameSettings := maps.Equal(next.Settings, t.stored.Settings) && slices.Equal(next.Peers, t.stored.Peers)
	if sameBuckets && maps.Equal(next.Deletes, t.stored.Deletes) && sameAccess && sameSettings {
		return nil
	}
	t.stored = next
	return &next
}

func (t *CatalogTracker) noteCatalog(c Catalog, fetched time.Time) {
	for name, b := range t.buckets {
		if b.missing.IsZero() {
			b.missing = fetched
			t.buckets[name] = b
		}
	}
	for _, properties := range c.Buckets {
		var named struct {
			Name string `json:"bucket"`
		}
		_ = json.Unmarshal(properties, &named) // the nodes send only objects with a name
		b := t.buckets[named.Name]
		b.properties, b.missing = properties, time.Time{}
		t.buckets[named.Name] = b
	}
	for name, deletes := range c.Deletes {
		if b := t.buckets[name]; deletes > b.deletes {
			b.deletes, b.counted = deletes, fetched
			t.buckets[name] = b
		}
	}
}
