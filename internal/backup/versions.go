package backup

import (
	"cmp"
	"io"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Versions collects the index entries of one span: first those of an earlier backup, and then later versions of its records. A
// partition can hold any number of records, so the entries are sorted outside memory and read only in sequence.
type Versions struct {
	space   Space
	span    Span
	packs   []listedPack
	entries sorter
}

type listedPack struct {
	Pack

	entries       int // how many entries of the earlier backup refer to it
	lacksOutlines bool
	isDropped     bool // whether its entries are ignored
}

// Values of Entry.Pack that never reach an index file.
const (
	noPack      = -1 // see [Versions.AddVersion]
	outlineOnly = -2 // see [Versions.AddOutline]
)

// NewVersions returns an empty collection, which ignores records outside the span.
func NewVersions(space Space, span Span, spill Spill) *Versions {
	return &Versions{space: space, span: span, entries: sorter{spill: spill}}
}

func (v *Versions) addEntry(e Entry) {
	if p := v.space.Partition(e.Key); v.span.First <= p && p <= v.span.Last {
		v.entries.addEntry(e)
	}
}

// AddIndex adds the packs and entries of an index file; see [ScanIndex]. After an error, none of them counts.
func (v *Versions) AddIndex(text io.Reader, fileSize int) error {
	first := len(v.packs)
	err := ScanIndex(text, fileSize, v.AddPack, func(e Entry) {
		e.Pack += first
		p := &v.packs[e.Pack]
		p.entries, p.lacksOutlines = p.entries+1, p.lacksOutlines || e.Outline == nil
		v.addEntry(e)
	})
	for i := first; err != nil && i < len(v.packs); i++ {
		v.packs[i].isDropped = true
	}
	return err
}

// AddPack appends a pack file to the list that Entry.Pack refers to.
func (v *Versions) AddPack(p Pack) { v.packs = append(v.packs, listedPack{Pack: p}) }

// PackName returns the file name of a pack.
func (v *Versions) PackName(pack int) string { return v.packs[pack].Name }

// AddVersion adds a version of a record. It gets the pack and the outline of an earlier entry with the same key and digest. If
// there is none, its pack is negative.
func (v *Versions) AddVersion(key kv.Key, digest uint64) {
	v.addEntry(Entry{Key: key, Digest: digest, Pack: noPack})
}

// ListUnoutlinedPacks returns the names of the packs whose records must be passed to AddOutline, because an earlier release has
// stored no outlines.
func (v *Versions) ListUnoutlinedPacks() (names []string) {
	for _, p := range v.packs {
		if p.lacksOutlines && !p.isDropped {
			names = append(names, p.Name)
		}
	}
	return names
}

// AddOutline sets the outline of the entry with the key and the digest of r, if there is one.
func (v *Versions) AddOutline(r Record) {
	v.addEntry(Entry{Key: r.Key, Digest: r.Digest, Pack: outlineOnly, Outline: NewOutline(r.Key, r.Record)})
}

// LastPosition returns the position of the entry that was added last. Positions begin at 1.
func (v *Versions) LastPosition() uint64 { return v.entries.count }

// VisitLatest calls fn with the last entry of each record and its position, in the order of the keys.
func (v *Versions) VisitLatest(fn func(e Entry, position uint64) error) error {
	var record recordVersions
	for e := range v.entries.yieldSorted {
		if e.Pack >= 0 && v.packs[e.Pack].isDropped {
			continue
		}
		if latest := record.latest; latest.position > 0 && latest.Key != e.Key {
			if err := fn(latest.Entry, latest.position); err != nil {
				return err
			}
			record = recordVersions{stored: record.stored[:0]}
		}
		record.addEntry(e)
	}
	if v.entries.err != nil || record.latest.position == 0 {
		return v.entries.err
	}
	return fn(record.latest.Entry, record.latest.position)
}

// recordVersions combines the entries of one record.
type recordVersions struct {
	latest numberedEntry
	stored []Entry // the versions that are in packs
}

func (r *recordVersions) addEntry(e numberedEntry) {
	same := slices.IndexFunc(r.stored, func(s Entry) bool { return s.Digest == e.Digest })
	switch {
	case e.Pack >= 0:
		r.latest, r.stored = e, append(r.stored, e.Entry)
	case e.Pack == noPack:
		if r.latest = e; same >= 0 {
			r.latest.Entry = r.stored[same]
		}
	case same >= 0:
		if r.stored[same].Outline = e.Outline; r.latest.Digest == e.Digest {
			r.latest.Outline = e.Outline
		}
	}
}

// Thresholds for merging packs, the files that hold records. Many small packs make a restore slow.
const (
	manyPacks     = 16 // if an index has more pack files than this, the smallest are merged
	packsPerMerge = 2  // number of small pack files that are merged during each backup
)

// FindStalePacks returns the earlier backup's packs whose records the next backup should write again, which compacts a backup over
// time. It selects:
//
//   - every pack in which most records are outdated;
//   - the smallest of the other packs, if there are more than manyPacks of them.
func (v *Versions) FindStalePacks() map[int]bool {
	stale := make(map[int]bool)
	var others []int
	for i, p := range v.packs {
		if 2*p.entries < p.Records {
			stale[i] = true
		} else if !p.isDropped {
			others = append(others, i)
		}
	}
	if len(others) > manyPacks {
		slices.SortStableFunc(others, func(a, b int) int { return cmp.Compare(v.packs[a].entries, v.packs[b].entries) })
		for _, i := range others[:packsPerMerge] {
			stale[i] = true
		}
	}
	return stale
}

// FindPacks returns the packs that match.
func (v *Versions) FindPacks(matches func(Pack) bool) map[int]bool {
	found := make(map[int]bool)
	for i, p := range v.packs {
		if matches(p.Pack) {
			found[i] = true
		}
	}
	return found
}

// DropPacks removes the entries that refer to the packs.
func (v *Versions) DropPacks(packs map[int]bool) {
	for i := range packs {
		v.packs[i].isDropped = true
	}
}
