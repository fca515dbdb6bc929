package backup

import (
	"bytes"
	"encoding/json"
	"maps"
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
}

// Catalog returns the backup's catalog.
func (m *Manifest) Catalog() Catalog {
	return Catalog{m.Buckets, m.Deletes, m.Access, m.IsOpen, m.Settings}
}

// SetCatalog replaces the backup's catalog.
func (m *Manifest) SetCatalog(c Catalog) {
	m.Buckets, m.Deletes, m.Access, m.IsOpen, m.Settings = c.Buckets, c.Deletes, c.Access, c.IsOpen, c.Settings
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
	if sameBuckets && maps.Equal(next.Deletes, t.stored.Deletes) && sameAccess && maps.Equal(next.Settings, t.stored.Settings) {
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
