package repository

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// This file gives a backup the records that are [backup.Unread] in the cluster. It takes them from the latest restore point, of any
// generation. The backup on which the new one builds would not do:
//
//  1. A client writes a key with n=1, and a follower stores it in a segment.
//  2. The key's node fails.
//  3. The nightly backup builds on yesterday's, or on none after a repair. It lacks the key, and is now the latest point.

// maxDonors limits how many restore points a backup searches for the records that the latest one has lost.
const maxDonors = 4

// donor is a restore point from which a backup inherits unread records. It has the spans of that backup.
type donor struct {
	*fold

	followsLoss bool // a later point has lost a segment, which may have had further unread records
}

// donorList opens the restore points when they are first needed, starting with the latest. It is safe for concurrent use.
type donorList struct {
	mu     sync.Mutex
	rest   *History // the points that are not open; nil before the first use
	opened []donor
}

func (l *donorList) close() {
	for _, d := range l.opened {
		d.spool.file.Close()
	}
}

// openDonor returns the restore point with the given rank. Its fold is nil if there is none.
func (b *creation) openDonor(ctx context.Context, rank int) (donor, error) {
	l := &b.donors
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.rest == nil {
		h, err := b.LoadHistory(ctx)
		if err != nil {
			return donor{}, err
		}
		h.Backups = slices.DeleteFunc(h.Backups, func(e ListEntry) bool { return e.Err != nil || b.checkCluster(e.Manifest) != nil })
		l.rest = &h
	}
	for followsLoss := false; len(l.opened) <= rank; {
		if err := b.loadReadTimes(ctx, *l.rest, EndOfTime); err != nil {
			return donor{}, err
		}
		p, found := l.rest.FindPoint(EndOfTime)
		if !found {
			return donor{}, nil
		}
		f := b.newFold(p, nil)
		b.mu.Lock()
		f.manifest.Spans = slices.Clone(b.Spans)
		b.mu.Unlock()
		switch read, err := f.splitSegments(ctx); {
		case err == nil:
			l.opened = append(l.opened, donor{f, followsLoss || IsLost(l.rest.checkLaterSegments(p, EndOfTime))})
			l.rest.Backups = slices.DeleteFunc(l.rest.Backups, func(e ListEntry) bool { return e.Manifest == p.base })
		case IsLost(err) && read < len(p.segments):
			lost := p.segments[read].Link
			l.rest.chains[lost.Chain] = slices.DeleteFunc(slices.Clone(l.rest.chains[lost.Chain]),
				func(s segmentFile) bool { return s.Link == lost })
			followsLoss = true
		default:
			return donor{}, err
		}
	}
	return l.opened[rank], nil
}

// inheritance adds the unread records to one span of a backup.
type inheritance struct {
	*spanReader

	number int // of the span
	// digests holds the unread records that the new index has so far.
	digests map[kv.Key]uint64
	kept    map[int]*backup.Kept // by partition with unread records
}

// inheritUnread adds the unread records that the snapshots of span i lack, and describes them in the summaries.
func (r *spanReader) inheritUnread(ctx context.Context, i int) error {
	in := inheritance{spanReader: r, number: i, digests: make(map[kv.Key]uint64), kept: make(map[int]*backup.Kept)}
	pending := make(map[int]bool)
	for at := range r.summaries {
		if l := &r.summaries[at]; hasUnread(*l) {
			in.kept[l.Partition], pending[l.Partition] = new(backup.Kept), true
		}
	}
	if len(pending) == 0 {
		return nil
	}
	err := r.update.VisitEntries(func(e backup.Entry) {
		if n, _ := e.Replication(); in.isUnread(e.Key, n) {
			in.noteRecord(e.Key, e.Digest)
		}
	})
	if err != nil {
		return err
	}
	var latest *backup.Manifest
	for rank := 0; rank < maxDonors && len(pending) > 0; rank++ {
		d, err := r.openDonor(ctx, rank)
		if err != nil {
			return err
		} else if d.fold == nil {
			break
		}
		if pending, err = in.readDonor(ctx, d, pending); err != nil {
			return err
		}
		latest = cmp.Or(latest, &d.manifest)
	}
	for p, kept := range in.kept {
		in.findSummary(p).SetPartial(*kept, latest)
	}
	return r.flush(ctx)
}

func (in *inheritance) findSummary(partition int) *backup.Summary {
	return &in.summaries[partition-in.span.First]
}

func (in *inheritance) isUnread(key kv.Key, n int) bool {
	return in.findSummary(in.Space.Partition(key)).Unread.HasRecord(key, n)
}

func (in *inheritance) noteRecord(key kv.Key, digest uint64) {
	p := in.Space.Partition(key)
	in.digests[key] = digest
	in.kept[p].HasOwnN = in.kept[p].HasOwnN || !in.findSummary(p).Unread.HasBucket(key.Bucket)
}

// needsRecord reports whether the new index lacks an unread record. If it has another version, that comes from a minority of the
// replicas or from a later point, and stays.
func (in *inheritance) needsRecord(key kv.Key, digest uint64, n int) bool {
	if !in.isUnread(key, n) {
		return false
	}
	have, found := in.digests[key]
	if found && have != digest {
		in.kept[in.Space.Partition(key)].IsMixed = true
	}
	return !found
}

func (in *inheritance) inheritRecord(ctx context.Context, d donor, r backup.Record) error {
	p := in.Space.Partition(r.Key)
	// Tombstones may have been collected since the donor was read. With the later round, a restore would revive their keys.
	in.findSummary(p).Reap = min(in.findSummary(p).Reap, d.manifest.Parts[p].Reap)
	in.noteRecord(r.Key, r.Digest)
	return in.storeRecord(ctx, r)
}

// readDonor inherits the records of some partitions, and returns the partitions of which an earlier point may have more.
func (in *inheritance) readDonor(ctx context.Context, d donor, partitions map[int]bool) (incomplete map[int]bool, _ error) {
	span, err := d.loadSpan(ctx, in.number, &in.spill)
	if err != nil {
		return nil, err
	}
	trees := make([]merkle.Tree, len(in.summaries))
	inPacks, inSpool := make(map[int][]backup.Entry), make(map[uint64]bool)
	err = d.visitRecords(span, func(e backup.Entry, position uint64) error {
		p := in.Space.Partition(e.Key)
		trees[p-in.span.First].Apply(merkle.Added(merkle.ID{}, e.Key.Leaf(), e.Digest))
		switch n, _ := e.Replication(); {
		case !partitions[p]:
		case position > 0:
			inSpool[position] = true
		case in.needsRecord(e.Key, e.Digest, n):
			inPacks[e.Pack] = append(inPacks[e.Pack], e)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	incomplete = make(map[int]bool)
	for _, pack := range slices.Sorted(maps.Keys(inPacks)) {
		lost, err := in.readDonorPack(ctx, d, span.versions.PackName(pack), inPacks[pack])
		if err != nil {
			return nil, err
		}
		for key := range lost {
			incomplete[in.Space.Partition(key)] = true
		}
	}
	for p := range partitions {
		in.noteGaps(d, p, incomplete, trees[p-in.span.First].Root())
	}
	var position uint64
	return incomplete, d.spool.readQueue(ctx, in.number, func(r backup.Record) error {
		if position++; !inSpool[position] || !in.needsRecord(r.Key, r.Digest, r.ParseN()) {
			return nil
		}
		return in.inheritRecord(ctx, d, r)
	})
}

// noteGaps records what a donor lacks of a partition, given the root of the records that it still lists.
func (in *inheritance) noteGaps(d donor, p int, incomplete map[int]bool, root merkle.Node) {
	part, kept := d.manifest.Parts[p], in.kept[p]
	hadGap := d.manifest.MayLackRecords(p) && part.KeptAt == 0
	isDamaged := incomplete[p] || root != part.Root || d.followsLoss
	// Lost records may have had any n, so the partition has a gap even if no bucket is unread.
	kept.HasOwnN = kept.HasOwnN || isDamaged || (hadGap && part.HasOwnN)
	kept.IsMixed = kept.IsMixed || isDamaged
	if isDamaged || hadGap {
		incomplete[p] = true
	}
}

// readDonorPack inherits the records of one pack, and returns the keys of those that are lost.
func (in *inheritance) readDonorPack(ctx context.Context, d donor, pack string, entries []backup.Entry) (lost map[kv.Key]bool, _ error) {
	var digests []uint64
	lost = make(map[kv.Key]bool)
	for _, e := range entries {
		if n, _ := e.Replication(); n == 0 || !in.update.HasRecord(e.Key, e.Digest) {
			digests, lost[e.Key] = append(digests, e.Digest), true
		} else if err := in.inheritRecord(ctx, d, backup.Record{Key: e.Key, Digest: e.Digest}); err != nil {
			return nil, err
		}
	}
	if len(digests) == 0 {
		return lost, nil
	}
	err := in.readDigests(ctx, pack, digests, func(r backup.Record) error {
		if delete(lost, r.Key); !in.isUnread(r.Key, r.ParseN()) { // the index of an earlier release does not have n
			return nil
		}
		return in.inheritRecord(ctx, d, r)
	})
	if IsLost(err) {
		err = nil
	}
	return lost, err
}
