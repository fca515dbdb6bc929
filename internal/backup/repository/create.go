package repository

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/klauspost/compress/zstd"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/backup"
)

// Source is a cluster to back up. Its methods are safe for concurrent use.
type Source interface {
	// Summarize makes one replica of each of the partitions merge the data of the other replicas. It
	// returns the Merkle tree and other details of each merged partition.
	Summarize(ctx context.Context, partitions []int) ([]backup.Summary, error)
	// Snapshot is like Summarize, but also freezes the partitions for Read: until release is called, Read
	// returns the records as they were when Snapshot was called.
	Snapshot(ctx context.Context, partitions []int) (summaries []backup.Summary, release func(), err error)
	// Read calls fn sequentially with every record in the Merkle leaves that wants lists. It stops at the
	// first error from fn and returns it.
	Read(ctx context.Context, wants []backup.Want, fn func(backup.Record) error) error
}

// ErrAgain is wrapped in the error of a [Source] whose earlier partition summaries are out of date. The
// caller should request new summaries.
var ErrAgain = errors.New("the partitions must be read again")

// CreateOptions describes a backup to create.
type CreateOptions struct {
	// Manifest holds the cluster-wide fields of the backup: the cluster ID, the release and the bucket
	// properties.
	backup.Manifest

	Space backup.Space
	// Full writes all records anew instead of reusing the last backup's files, which may be damaged.
	Full bool
	// Now reads the cluster's clock. If it is nil, the local clock is used.
	Now func() time.Time
	// Done reports progress with the number of partitions just finished. It may be called concurrently.
	Done func(partitions int)
	// Confirm, if not nil, receives the finished backup before it has an ID. After an error, the backup is not listed.
	Confirm func(*backup.Manifest) error

	// fold is set if the source is a restore point. A fold chooses the base itself, and leaves the checkpoint to the backups of the
	// cluster, one of which may be running.
	fold *fold
}

const (
	packBytes       = 8 << 20 // approximate size of a file of records before compression
	packWindow      = 2 << 20 // as in the zstd command; an encoder takes twice this much memory
	spanConcurrency = 2
	spanTries       = 10 // maximum number of consecutive attempts at a range of partitions that finish none of them
	// checkpointInterval is how often the progress of a backup is saved.
	checkpointInterval = 5 * time.Second
	// finalCheckpointTimeout limits the time for saving progress after a failure, which may be a failure of
	// the storage itself.
	finalCheckpointTimeout = 10 * time.Second
)

// ErrOtherCluster means that the repository holds the backups of another cluster.
var ErrOtherCluster = errors.New("the repository holds backups of another cluster: choose another repository")

// ErrPlain means that a key was given for a repository whose backups are not encrypted.
var ErrPlain = errors.New("the backups here are not encrypted: choose another repository for encrypted backups")

var errPruned = errors.New("the previous backup was pruned meanwhile, with files that this backup needs: run the command again")

// creation is the state of a backup in progress.
type creation struct {
	*Repository
	CreateOptions

	source   Source
	base     *backup.Manifest // the last backup, or the checkpoint of an interrupted one; nil if there is neither
	parentID string           // ID of the last backup, whose files this one refers to
	packs    packListing
	// foundLoss means that the base has lost a file, whose records this backup writes again.
	foundLoss atomic.Bool
	donors    donorList

	mu             sync.Mutex
	lastCheckpoint time.Time
}

// Create backs up a cluster. It writes only the records that the last backup lacks, and resumes an
// interrupted backup.
func (v *Repository) Create(ctx context.Context, source Source, c CreateOptions) (*backup.Manifest, error) {
	b := &creation{Repository: v, CreateOptions: c, source: source, lastCheckpoint: time.Now()}
	defer b.donors.close()
	if b.Now == nil {
		b.Now = time.Now
	}
	if _, _, err := v.Key.encrypt(nil); err != nil { // detect an unusable key before reading any data
		return nil, err
	}
	if err := b.prepare(ctx); err != nil {
		return nil, err
	}
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(spanConcurrency)
	for i := range b.Spans {
		group.Go(func() error { return b.backUpSpan(running, i) })
	}
	if err := group.Wait(); err != nil {
		last, cancel := context.WithTimeout(context.WithoutCancel(ctx), finalCheckpointTimeout)
		defer cancel()
		if noted := b.saveCheckpoint(last); ctx.Err() != nil {
			err = errors.Join(ctx.Err(), noted)
		}
		return nil, err
	}
	if c.Confirm != nil {
		if err := c.Confirm(&b.Manifest); err != nil {
			return nil, err
		}
	}
	return b.commit(ctx)
}

// prepare chooses the earlier backup to build on, and divides the partitions into ranges (spans) that each
// get one index.
func (b *creation) prepare(ctx context.Context) error {
	resumes, err := b.chooseBase(ctx)
	if err == nil && b.fold == nil && b.base != nil {
		b.packs, err = b.listPacks(ctx)
	}
	if err == nil {
		err = b.RemovePartial(time.Now().Add(-orphanAge))
	}
	if err != nil {
		return err
	}
	var records uint64
	var before []backup.Span
	if b.base != nil {
		records, before, b.Format = b.base.Records, b.base.Spans, b.base.Format
	} else if records, err = b.estimateRecords(ctx); err != nil {
		return err
	}
	b.Parts = make([]backup.Part, b.Space)
	b.Spans, b.New, b.Unreachable = backup.DivideSpans(b.Space, records, before), 0, make(map[string]int)
	if b.fold != nil {
		b.Spans, b.Unreachable = slices.Clone(b.fold.manifest.Spans), b.fold.manifest.Unreachable
	}
	// Keep the earlier backup's partition ranges (spans) if the new backup needs the same number of them.
	// Always keep them when resuming. The number of spans is computed from the record count, and an
	// interrupted backup has not saved that count.
	if resumes || len(b.Spans) == len(before) {
		b.Spans = slices.Clone(before)
		copy(b.Parts, b.base.Parts) // copy the partition summaries too, because the earlier backup's indexes may be reused
		if b.Time.Before(b.base.Time) || !maps.Equal(b.FindLWWBuckets(), b.base.FindLWWBuckets()) {
			for i := range b.Spans {
				b.Spans[i].KeysUntil = 0 // the same records may show other keys
			}
		}
	}
	b.Assessed = true
	for p := range b.Parts {
		b.Parts[p].Gap, b.Parts[p].Partial = backup.GapUnread, backup.Partial{} // a checkpoint can be restored too
	}
	return nil
}

// chooseBase finds the backup on which this one builds, and reports whether it resumes an interrupted backup.
func (b *creation) chooseBase(ctx context.Context) (resumes bool, err error) {
	if b.fold != nil {
		b.base, b.parentID, b.packs = b.fold.point.base, b.fold.point.base.ID, b.fold.packs
		return false, nil
	}
	last, err := b.findParent(ctx)
	if err != nil {
		return false, err
	}
	interrupted, err := b.loadCheckpoint(ctx)
	switch {
	case errors.Is(err, errUnavailable):
		return false, err
	case b.Full:
		b.Generation++
		return false, nil
	case last != nil:
		b.base, b.parentID = last, last.ID
	}
	// An interrupted full backup has a higher generation. It is finished even if a follower has stored a fold since.
	resumes = err == nil && interrupted.Generation >= b.Generation &&
		(last == nil || interrupted.Time.After(last.Time) || interrupted.Generation > last.Generation)
	if !resumes {
		return false, nil
	}
	b.base, b.Generation = interrupted, interrupted.Generation
	return true, b.checkCluster(interrupted)
}

// findParent sets b.Generation, and returns the latest backup of that generation, or nil if it has none.
func (b *creation) findParent(ctx context.Context) (last *backup.Manifest, err error) {
	if b.Generation, err = b.loadGeneration(ctx); err != nil {
		return nil, err
	}
	var otherCluster error
	isFirst := true
	last, err = b.findLatest(ctx, func(m *backup.Manifest) bool {
		if isFirst {
			isFirst, otherCluster = false, b.checkCluster(m)
		}
		return otherCluster != nil || m.Generation >= b.Generation
	})
	switch {
	case otherCluster != nil:
		return nil, otherCluster
	case errors.Is(err, ErrNoBackup):
	case err != nil:
		return nil, fmt.Errorf("read the last backup: %w", err)
	default:
		b.Generation = last.Generation
	}
	return last, nil
}

func (b *creation) checkCluster(m *backup.Manifest) error {
	if m.Cluster != b.Cluster || m.Space() != b.Space {
		return ErrOtherCluster
	}
	return nil
}

// estimateRecords extrapolates the number of records from a few partitions. Hashing spreads the records
// evenly.
func (b *creation) estimateRecords(ctx context.Context) (records uint64, err error) {
	some := min(int(b.Space), samplePartitions)
	summaries, err := b.source.Summarize(ctx, partitionRange(0, some-1))
	for _, l := range summaries {
		records += l.Tree.Count() * uint64(int(b.Space)/some)
	}
	return records, err
}

func partitionRange(first, last int) (partitions []int) {
	for p := first; p <= last; p++ {
		partitions = append(partitions, p)
	}
	return partitions
}

// samplePartitions is the number of partitions from which the size of a first backup is estimated.
const samplePartitions = 16

func (v *Repository) checkpointName() string {
	if v.Key != nil {
		return unfinished + compressedSuffix + encryptedSuffix
	}
	return unfinished + compressedSuffix
}

// loadCheckpoint returns the partial manifest of an interrupted backup.
func (v *Repository) loadCheckpoint(ctx context.Context) (*backup.Manifest, error) {
	name := v.checkpointName()
	data, err := v.Get(ctx, name)
	if err == nil {
		data, err = v.Key.decrypt(name, data)
	}
	if err != nil {
		return nil, err
	}
	return expandManifest(name, data)
}

// backUpSpan backs up the changes in span i, a range of partitions, and saves a checkpoint if one is due.
func (b *creation) backUpSpan(ctx context.Context, i int) error {
	s := b.Spans[i]
	if err := b.updateSpan(ctx, i); err != nil {
		return fmt.Errorf("partitions %d to %d: %w", s.First, s.Last, err)
	}
	b.Done(s.Last - s.First + 1)
	b.mu.Lock()
	checkpointDue := time.Since(b.lastCheckpoint) > checkpointInterval
	if checkpointDue {
		b.lastCheckpoint = time.Now()
	}
	b.mu.Unlock()
	if checkpointDue {
		return b.saveCheckpoint(ctx)
	}
	return nil
}

// spanReader reads the records in a range of partitions that changed since the last backup.
type spanReader struct {
	packer // its update is nil until a change is found

	span      backup.Span
	spill     spillFile
	summaries []backup.Summary // the latest summary of each partition in the span
}

// readChanges reads all partitions of the span. If a node fails, only the unfinished partitions are read again, from
// new snapshots. Otherwise a backup could never finish while nodes keep restarting.
func (r *spanReader) readChanges(ctx context.Context) error {
	pending := partitionRange(r.span.First, r.span.Last)
	r.summaries = make([]backup.Summary, len(pending))
	var err error
	for try := 1; len(pending) > 0; try++ {
		if try > spanTries {
			return err
		}
		if err = r.readSnapshots(ctx, pending); !errors.Is(err, ErrAgain) || ctx.Err() != nil {
			return err
		}
		if r.update == nil {
			continue
		}
		if err := r.flush(ctx); err != nil {
			return err
		}
		wants, err := r.update.FindWants(r.summaries)
		if err != nil {
			return err
		}
		if len(wants) < len(pending) {
			try = 0
		}
		pending = nil
		for _, w := range wants {
			pending = append(pending, w.Partition)
		}
	}
	return nil
}

// readSnapshots takes one snapshot of each of the partitions, and stores the records that the backup lacks.
func (r *spanReader) readSnapshots(ctx context.Context, partitions []int) error {
	summaries, release, err := r.source.Snapshot(ctx, partitions)
	if err != nil {
		return err
	}
	defer release()
	for i := range summaries {
		r.summaries[summaries[i].Partition-r.span.First] = summaries[i]
	}
	if r.update == nil {
		if isReusable, err := r.canReuseSpan(ctx, summaries); isReusable || err != nil {
			return err
		}
		if err := r.startUpdate(ctx); err != nil {
			return err
		}
	}
	wants, err := r.update.FindWants(r.summaries)
	if err != nil {
		return err
	}
	if err := r.source.Read(ctx, wants, func(record backup.Record) error { return r.storeRecord(ctx, record) }); err != nil {
		return err
	}
	return r.flush(ctx)
}

// storeRecord adds a record to the new index, and to a pack unless the last backup has it.
func (r *spanReader) storeRecord(ctx context.Context, record backup.Record) error {
	if !r.update.AddRecord(record) {
		return nil
	}
	r.mu.Lock()
	r.NoteKey(record.Key)
	r.mu.Unlock()
	return r.addRecord(ctx, record)
}

// canReuseSpan reports whether the span is unchanged since the last backup, and still has its files.
func (r *spanReader) canReuseSpan(ctx context.Context, summaries []backup.Summary) (bool, error) {
	mayDiffer := func(l backup.Summary) bool { return hasUnread(l) || !r.Parts[l.Partition].Matches(l) }
	if !r.span.IsCounted(r.Time) || slices.ContainsFunc(summaries, mayDiffer) {
		return false, nil
	}
	return r.hasSpanFiles(ctx, r.span, r.packs)
}

// startUpdate loads the entries of the last backup that the new one can reuse.
func (r *spanReader) startUpdate(ctx context.Context) error {
	old := backup.NewVersions(r.Space, r.span, r.spill.storeBlock)
	isDamaged, err := r.loadIndexes(ctx, r.base, r.span, old)
	if err != nil {
		return err
	}
	old.DropPacks(r.fold.findStalePacks(old))
	lost := old.FindPacks(r.packs.lacksPack)
	old.DropPacks(lost)
	for _, name := range old.ListUnoutlinedPacks() {
		err := r.readPack(ctx, name, func(record backup.Record) error {
			old.AddOutline(record)
			return nil
		})
		switch {
		case IsLost(err) && r.fold == nil:
			isDamaged = true
			old.DropPacks(old.FindPacks(func(p backup.Pack) bool { return p.Name == name }))
		case IsLost(err) && r.Chain == nil: // a temporary fold serves the intact records; the outlines of the others stay unknown
		case err != nil:
			return err
		}
	}
	if isDamaged || len(lost) > 0 {
		r.foundLoss.Store(true)
	}
	r.update = backup.NewUpdate(old)
	return nil
}

// updateSpan reads the records in span i (a range of partitions) that changed since the last backup, and
// stores them with a new index.
func (b *creation) updateSpan(ctx context.Context, i int) error {
	s := b.Spans[i]
	r := spanReader{packer: packer{creation: b}, span: s}
	defer r.close()
	defer r.spill.close()
	err := r.readChanges(ctx)
	if err == nil {
		err = r.inheritUnread(ctx, i)
	}
	if err != nil {
		return err
	}
	if r.update == nil {
		b.finishSpan(i, s, r.summaries, nil, 0)
		return nil
	}
	s, parts, err := r.storeIndex(ctx)
	if err == nil {
		b.finishSpan(i, s, r.summaries, parts, r.written)
	}
	return err
}

func hasUnread(l backup.Summary) bool { return l.Unread.N != 0 }

// storeIndex stores the span's new index, unless it is empty. It returns the manifest's entries for the span and its partitions.
func (r *spanReader) storeIndex(ctx context.Context) (s backup.Span, parts []backup.Part, err error) {
	out := spillBuffer{spill: &r.spill}
	if err := r.startFile(&out); err != nil {
		return s, nil, err
	}
	s, parts, err = r.update.Finish(&r.Manifest, r.zstd)
	if err != nil || !slices.ContainsFunc(parts, func(p backup.Part) bool { return p.Records > 0 }) {
		return s, parts, err
	}
	if err := r.zstd.Close(); err != nil {
		return s, nil, err
	}
	data, err := out.readAll()
	if err != nil {
		return s, nil, err
	}
	name, size, err := r.storeFile(ctx, indexDir, "", data)
	s.Index, s.Bytes, r.written = name, s.Bytes+size, r.written+size
	return s, parts, err
}

// loadIndexes adds the indexes of the backup m that cover the partitions in s. It skips damaged index files, so that
// their records are written again, and reports whether there were any.
func (v *Repository) loadIndexes(ctx context.Context, m *backup.Manifest, s backup.Span, to *backup.Versions) (isDamaged bool, _ error) {
	// When the span of one large partition is divided, its empty parts must not each parse the whole index.
	if m == nil || !slices.ContainsFunc(m.Parts[s.First:s.Last+1], func(p backup.Part) bool { return p.Records > 0 }) {
		return false, nil
	}
	for _, old := range m.Spans {
		if old.Last < s.First || old.First > s.Last {
			continue
		}
		err := v.expandIndex(ctx, old, to.AddIndex)
		if err != nil && !IsLost(err) {
			return false, err
		}
		isDamaged = isDamaged || err != nil
	}
	return isDamaged, nil
}

// finishSpan records in the manifest that span i, a range of partitions, has been backed up. If the span is unchanged, parts is nil.
func (b *creation) finishSpan(i int, s backup.Span, summaries []backup.Summary, parts []backup.Part, written uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.Spans[i], b.New = s, b.New+written
	copy(b.Parts[s.First:], parts)
	for _, l := range summaries {
		part := &b.Parts[l.Partition]
		part.Reap, part.Gap, part.Partial = l.Reap, l.Gap(), l.Partial
		if b.fold != nil { // the unread records of a point hold back its time instead
			part.Gap = b.fold.manifest.Parts[l.Partition].Gap
		}
		for _, name := range l.Unreachable {
			b.Unreachable[name]++
		}
	}
}

// saveCheckpoint stores the partial manifest, so that an interrupted backup can resume.
func (b *creation) saveCheckpoint(ctx context.Context) error {
	if b.fold != nil || b.IsUndoPoint {
		return nil
	}
	b.mu.Lock()
	text, err := b.Encode()
	b.mu.Unlock()
	if err != nil {
		return err
	}
	sealed, _, err := b.Key.encrypt(compress(text))
	if err != nil {
		return err
	}
	return b.Put(ctx, b.checkpointName(), sealed)
}

func (b *creation) removeCheckpoint(ctx context.Context) error {
	if b.fold != nil || b.IsUndoPoint {
		return nil
	}
	return b.Remove(ctx, b.checkpointName())
}

// commit writes the manifest, which makes the backup visible.
func (b *creation) commit(ctx context.Context) (*backup.Manifest, error) {
	b.Keys, b.Records, b.Bytes = 0, 0, 0
	for _, p := range b.Parts {
		b.Records += p.Records
	}
	for _, s := range b.Spans {
		b.Bytes, b.Keys = b.Bytes+s.Bytes, b.Keys+s.Keys
	}
	all, err := b.listManifests(ctx)
	if err != nil {
		return nil, err
	}
	b.Ended = cmp.Or(b.Ended, slices.MaxFunc([]time.Time{b.Time, b.Now().UTC()}, time.Time.Compare))
	if b.foundLoss.Load() && b.fold == nil { // a follower may still build on the lost file
		b.Generation++
	}
	if err := b.storeManifest(ctx, all); err != nil {
		return nil, err
	}
	if b.fold == nil && b.Generation > 0 {
		if err := b.raiseGeneration(ctx, b.Generation); err != nil {
			return nil, fmt.Errorf("backup %s is stored, but later ones may not build on it: %w", b.ID, err)
		}
	}
	// Ignore the error, because the credentials may not allow deletes. A leftover checkpoint is harmless: the
	// next backup ignores it unless it is newer than this backup.
	_ = b.removeCheckpoint(ctx)
	return &b.Manifest, nil
}

// storeManifest gives the backup an ID that follows those of the listed manifests, and stores it. Without the claim, two backups
// that end concurrently would get the same ID, which could select only one of them.
//
// Each writer stores its claim before it looks for rivals, so at least one of two finds the other, and moves on to a later ID.
func (b *creation) storeManifest(ctx context.Context, listed []File) error {
	var claims []string
	defer func() {
		for _, claim := range claims {
			_ = b.Remove(ctx, claim) // the credentials may not allow deletes, and Prune removes old claims
		}
	}()
	for {
		b.ID = nextID(listed, b.Time)
		text, err := b.Encode()
		if err != nil {
			return err
		}
		name, sealed, err := b.sealFile(manifestDir, b.ID+"_", compress(text))
		if err != nil {
			return err
		}
		if b.fold != nil && b.Chain == nil { // a temporary fold is never listed
			return b.putManifest(ctx, name, sealed, listed)
		}
		own := path.Base(name)
		var claim string
		claim, listed, err = b.claimID(ctx, own)
		if claims = append(claims, claim); err != nil {
			return err
		}
		rivals := slices.DeleteFunc(slices.Clone(listed), func(f File) bool { return idOf(f.Name) != b.ID || path.Base(f.Name) == own })
		if len(rivals) == 0 {
			return b.putManifest(ctx, name, sealed, listed)
		}
		for _, rival := range rivals { // rivals that have found each other must not all choose the same ID again
			if path.Base(rival.Name) < own {
				listed = append(listed, File{Name: nextID(listed, b.Time) + "_"})
			}
		}
	}
}

// putManifest stores the manifest, unless the latest listing shows that the backup's parent was pruned.
func (b *creation) putManifest(ctx context.Context, name string, sealed []byte, listed []File) error {
	isParent := func(f File) bool { return path.Dir(f.Name)+"/" == manifestDir && idOf(f.Name) == b.parentID }
	if b.parentID != "" && !slices.ContainsFunc(listed, isParent) {
		return errors.Join(errPruned, b.removeCheckpoint(ctx))
	}
	return b.Put(ctx, name, sealed)
}

// claimID stores the claim for a manifest, and returns its name and all claims and manifests.
func (v *Repository) claimID(ctx context.Context, manifest string) (name string, listed []File, err error) {
	name = claimDir + manifest
	// An empty upload would have no Content-Length, which some stores require.
	if err := v.Put(ctx, name, []byte("\n")); err != nil {
		return name, nil, err
	}
	claims, err := v.listFiles(ctx, claimDir) // first, because a claim is removed once its manifest is stored
	if err != nil {
		return name, nil, err
	}
	manifests, err := v.listFiles(ctx, manifestDir)
	return name, append(claims, manifests...), err
}

// packer collects records into compressed files (packs) and stores them.
type packer struct {
	*creation

	update  *backup.Update
	out     bytes.Buffer
	zstd    *zstd.Encoder
	raw     int // uncompressed size of the current pack
	records int
	written uint64
}

// startFile directs the output of p.zstd to w.
func (p *packer) startFile(w io.Writer) (err error) {
	if p.zstd == nil {
		p.zstd, err = zstd.NewWriter(w, zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(packWindow))
	} else {
		p.zstd.Reset(w)
	}
	return err
}

func (p *packer) addRecord(ctx context.Context, r backup.Record) error {
	if p.records == 0 {
		if err := p.startFile(&p.out); err != nil {
			return err
		}
	}
	if _, err := p.zstd.Write(r.Raw); err != nil {
		return err
	}
	p.records++
	if p.raw += len(r.Raw); p.raw < packBytes {
		return nil
	}
	return p.flush(ctx)
}

// flush stores the records collected so far as one pack file, unless there are none.
func (p *packer) flush(ctx context.Context) error {
	if p.records == 0 {
		return nil
	}
	if err := p.zstd.Close(); err != nil {
		return err
	}
	name, size, err := p.storeFile(ctx, packDir, "", p.out.Bytes())
	if err != nil {
		return err
	}
	p.update.AddPack(backup.Pack{Name: name, Records: p.records, Bytes: size})
	p.written += size
	p.raw, p.records = 0, 0
	p.out.Reset()
	return nil
}

func (p *packer) close() {
	if p.zstd != nil {
		_ = p.zstd.Close() // unflushed data is discarded
	}
}
