package repository

import (
	"cmp"
	"context"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// KeyDifference holds all records of a key in two backups, with their pending writes applied. The records have no Raw bytes.
type KeyDifference struct {
	Key          kv.Key
	Older, Newer []backup.Record
	Damage       error // if set, some of the records are lost
	IsUnread     bool  // a backup could not read enough replicas for the n that a request has given some of the records
	IsUnchanged  bool  // the key is visited only because of [CompareOptions.WholeGroups]
}

// CompareOptions describes a comparison of two backups of one cluster.
type CompareOptions struct {
	Older, Newer *backup.Manifest
	Only         Selection
	// WholeGroups also visits the other selected keys of each group that differs.
	WholeGroups bool
	// Visit is called for each selected key whose records differ. The keys of a group are consecutive and sorted.
	Visit func(KeyDifference) error
	// Done reports progress with the number of partitions just finished.
	Done func(partitions int)
}

// Comparison is the result of [Repository.Compare].
type Comparison struct {
	// Incomplete lists the partitions that were left out, because a backup may lack some of their records.
	Incomplete []int
	HasRecords bool // one of the backups has a selected record
}

// Compare finds the keys that differ between two backups. It holds one index of each backup, and one key's records, in memory.
func (v *Repository) Compare(ctx context.Context, o CompareOptions) (Comparison, error) {
	scratch, err := NewScratchFile()
	if err != nil {
		return Comparison{}, err
	}
	defer scratch.Close()
	c := &comparer{options: o, scratch: scratch}
	for i, m := range []*backup.Manifest{o.Older, o.Newer} {
		c.sides[i] = &comparedBackup{repository: v, manifest: m, factors: m.ParseFactors(), scratch: scratch}
	}
	for first := 0; first < len(o.Older.Parts); {
		// The backups may divide the partitions differently.
		shared := backup.Span{First: first, Last: min(c.sides[0].findSpan(first).Last, c.sides[1].findSpan(first).Last)}
		if err := c.compareSpan(ctx, shared); err != nil {
			return c.out, err
		}
		o.Done(shared.Last - first + 1)
		first = shared.Last + 1
	}
	return c.out, nil
}

type comparer struct {
	options CompareOptions
	scratch *ScratchFile
	sides   [2]*comparedBackup // the older and the newer backup
	out     Comparison
}

func (c *comparer) compareSpan(ctx context.Context, s backup.Span) error {
	partitions, err := c.loadIndexes(ctx, s)
	if err != nil || len(partitions) == 0 {
		return err
	}
	c.scratch.Truncate(0)
	keys := c.findDifferingKeys(partitions)
	// The first round finds the keys that differ only by pending writes, and the second reads them.
	for range 2 {
		for _, side := range c.sides {
			if err := side.spoolKeys(ctx, keys, c.options.Only); err != nil {
				return err
			}
		}
	}
	byGroup := func(a, b kv.Key) int { return cmp.Or(a.Log().Compare(b.Log()), a.Compare(b)) }
	for _, key := range slices.SortedFunc(maps.Keys(keys), byGroup) {
		if err := cmp.Or(ctx.Err(), c.visitKey(key, keys[key])); err != nil {
			return err
		}
	}
	return nil
}

// loadIndexes returns the partitions of s that can hold selected keys, and that both backups have completely.
func (c *comparer) loadIndexes(ctx context.Context, s backup.Span) (map[int]bool, error) {
	partitions, only, space := make(map[int]bool), c.options.Only, c.options.Older.Space()
	if !only.touches(space, s) {
		return partitions, nil
	}
	isLost := false
	for _, side := range c.sides {
		if err := side.loadIndex(ctx, s.First); IsLost(err) {
			isLost = true
		} else if err != nil {
			return nil, err
		}
	}
	for p := s.First; p <= s.Last; p++ {
		switch {
		case !only.touches(space, backup.Span{First: p, Last: p}):
		case isLost || c.sides[0].hasGap(p, only) || c.sides[1].hasGap(p, only):
			c.out.Incomplete = append(c.out.Incomplete, p)
		default:
			partitions[p] = true
		}
	}
	return partitions, nil
}

// findDifferingKeys returns the selected keys whose records differ, with the log records that can affect the selection.
// Keys that only complete their group have the value false.
func (c *comparer) findDifferingKeys(partitions map[int]bool) map[kv.Key]bool {
	digests, only, space := make(map[kv.Key]uint64), c.options.Only, c.options.Older.Space()
	for _, side := range c.sides {
		for _, e := range side.index.Entries {
			isSelected := only.contains(e.Key) && e.Key.Kind != kv.ItemReceipt
			if (isSelected || only.needsLog(e.Key)) && partitions[space.Partition(e.Key)] {
				digests[e.Key.Own()] ^= e.Digest
				c.out.HasRecords = c.out.HasRecords || isSelected
			}
		}
	}
	keys := make(map[kv.Key]bool)
	for key, difference := range digests {
		if difference != 0 {
			keys[key], keys[key.Log()] = true, true
		}
	}
	for key := range digests {
		if c.options.WholeGroups && !keys[key] && keys[key.Log()] {
			keys[key] = false
		}
	}
	return keys
}

func (c *comparer) visitKey(key kv.Key, mayDiffer bool) (err error) {
	// A lost log record counts even if it is not selected, because it may list writes to selected keys.
	d := KeyDifference{Key: key, Damage: cmp.Or(c.sides[0].damage[key], c.sides[1].damage[key]), IsUnchanged: !mayDiffer}
	if d.Damage == nil && !c.options.Only.contains(key) {
		return nil
	}
	if d.Older, err = c.sides[0].loadKey(key); err == nil {
		d.Newer, err = c.sides[1].loadKey(key)
	}
	if err != nil && !IsLost(err) {
		return err
	}
	for _, side := range c.sides {
		d.IsUnread = d.IsUnread || slices.ContainsFunc(d.Older, side.isUnread) || slices.ContainsFunc(d.Newer, side.isUnread)
	}
	d.Damage, c.out.HasRecords = cmp.Or(d.Damage, err), true
	return c.options.Visit(d)
}

// comparedBackup reads one backup of a comparison. Incremental backups spread a key over several packs, so it first copies the
// records of a span to a scratch file.
type comparedBackup struct {
	repository *Repository
	manifest   *backup.Manifest
	factors    backup.BucketFactors
	scratch    *ScratchFile

	index     backup.Index
	indexName string
	offsets   map[kv.Key][]int64 // locates each key's records in the scratch file
	logs      map[kv.Key]int64   // locates the log record of each key that has pending writes
	damage    map[kv.Key]error

	log     backup.Record       // the log record that was opened last
	pending map[kv.Key]*kv.Home // its pending writes, by key
}

func (b *comparedBackup) findSpan(partition int) backup.Span {
	i, _ := slices.BinarySearchFunc(b.manifest.Spans, partition, func(s backup.Span, p int) int { return cmp.Compare(s.Last, p) })
	return b.manifest.Spans[i]
}

func (b *comparedBackup) hasGap(partition int, only Selection) bool {
	return b.manifest.HasGap(partition, only.Bucket, b.factors)
}

// isUnread reports whether a gap of the backup affects the records that have the key and the n of r.
func (b *comparedBackup) isUnread(r backup.Record) bool {
	part := b.manifest.Parts[b.manifest.Space().Partition(r.Key)]
	return part.Gap != "" && part.UnreadN.Has(int(r.Record.NMax))
}

func (b *comparedBackup) loadIndex(ctx context.Context, partition int) error {
	b.offsets, b.logs, b.damage = make(map[kv.Key][]int64), make(map[kv.Key]int64), make(map[kv.Key]error)
	if s := b.findSpan(partition); s.Index != b.indexName {
		x, err := b.repository.loadIndex(ctx, s)
		if err != nil {
			return err
		}
		b.index, b.indexName = x, s.Index
	}
	return nil
}

// spoolKeys copies the records of those keys that it has not copied yet. It adds the targets of their pending writes to keys.
func (b *comparedBackup) spoolKeys(ctx context.Context, keys map[kv.Key]bool, only Selection) error {
	isWanted := func(k kv.Key) bool {
		_, isListed := keys[k.Own()]
		return isListed && b.offsets[k.Own()] == nil && k.Kind != kv.ItemReceipt && (k.Kind == 0 || only.contains(k))
	}
	for i, wanted := range b.index.ByPack(isWanted) {
		lost, err := b.repository.readWanted(ctx, b.index.Packs[i], wanted, func(r backup.Record) error {
			b.offsets[r.Key.Own()] = append(b.offsets[r.Key.Own()], b.scratch.Size())
			for _, write := range r.Record.Pending() {
				b.logs[write.Of(r.Key).Own()] = b.scratch.Size()
			}
			return b.storeRecord(r)
		})
		if err != nil {
			return err
		}
		for _, f := range lost {
			b.damage[f.Key.Own()] = f.Err
		}
	}
	for key := range b.logs {
		if only.contains(key) {
			keys[key] = true
		}
	}
	return nil
}

// openLog loads the log record of a group, and splits its pending writes by key. Otherwise each key of a large transaction
// would go through all of them.
func (b *comparedBackup) openLog(key kv.Key, offset int64) (err error) {
	if b.log.Key == key {
		return nil
	}
	b.log, err = b.loadRecord(offset)
	b.pending = make(map[kv.Key]*kv.Home)
	for _, write := range b.log.Record.Pending() {
		target := write.Of(key).Own()
		if b.pending[target] == nil {
			b.pending[target] = &kv.Home{Number: b.log.Record.HomeNumber()}
		}
		b.pending[target].Due = append(b.pending[target].Due, write)
	}
	return err
}

func (b *comparedBackup) storeRecord(r backup.Record) error {
	entry := wire.AppendBytes(kv.AppendKey(nil, r.Key), kv.AppendRecord(nil, r.Record))
	return b.scratch.Append(wire.AppendList(entry, r.Blobs, func(dst []byte, blob kv.Blob) []byte {
		return wire.AppendBytes(binary.AppendUvarint(binary.AppendUvarint(dst, uint64(blob.Dot.Actor)), blob.Dot.Counter), blob.Data)
	}))
}

func (b *comparedBackup) loadRecord(offset int64) (r backup.Record, err error) {
	entry, _, err := b.scratch.ReadEntry(offset)
	if err != nil {
		return r, err
	}
	rd := wire.NewReader(entry)
	r.Key = kv.ReadKey(rd)
	r.Record, err = kv.DecodeRecord(rd.Bytes(rd.Len()))
	r.Blobs = wire.ReadList(rd, 1, rd.Len(), func() kv.Blob {
		return kv.Blob{Dot: vclock.Dot{Actor: vclock.Actor(rd.Uvarint()), Counter: rd.Uvarint()}, Data: rd.Bytes(rd.Len())}
	})
	return r, cmp.Or(rd.Close(), err)
}

func (b *comparedBackup) loadKey(key kv.Key) (records []backup.Record, err error) {
	records = make([]backup.Record, len(b.offsets[key]))
	for i, offset := range b.offsets[key] {
		if records[i], err = b.loadRecord(offset); err != nil {
			return nil, err
		}
	}
	offset, hasPending := b.logs[key]
	if !hasPending {
		return records, nil
	}
	if err := b.openLog(key.Log(), offset); err != nil {
		return nil, err
	}
	log := b.log
	log.Record.Home = b.pending[key]
	return backup.ApplyPending(log, key, records)
}
