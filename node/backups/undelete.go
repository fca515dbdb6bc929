package backups

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/chunklist"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// This file restores data that was deleted after the backup was made.
//
// Merging the backup's record would not work, because the cluster treats the old versions as deleted, even
// after their tombstones are garbage-collected. The data is therefore written again through the coordinator,
// like a client's write. No tombstone covers the new versions, so repair cannot delete them again. These
// writes never replace existing data: each one either has no causal context or requires the key to be absent.

const (
	// undeleteItems and undeleteBytes limit the collection items in one write if a key may take several,
	// because other writes wait while a replica stores them atomically.
	undeleteItems = 250
	undeleteBytes = coordinator.MaxMutationBytes / 4
	// undeleteAttempts limits how often the restore of a collection's items is tried while clients keep
	// changing the collection.
	undeleteAttempts = 5
	// undeleteTimeout lets a write wait for slow nodes, because one that has timed out is not repeated.
	undeleteTimeout = coordinator.MaxTimeout / 2
)

// currentValues describes the values that a record has in the running cluster.
type currentValues struct {
	values    []kv.Version
	seen      vclock.Clock
	tombstone bool
	unrelated bool // the values are in another bucket than the backup's record, so their versions are not comparable
}

// compareValues decides which values of a backup record must be written again, given the key's current
// values. If there are any, it returns them with the status [admin.RestoreDeleted]. The rules are:
//
//   - Under last write wins, a value is restored only if the key has no value now.
//   - With siblings, a value is restored unless the cluster knows that it was overwritten.
//   - A counter is not restored next to newer values, because increments would reach only one of the
//     siblings.
//   - In another bucket, no value is restored next to one that the backup lacks.
func compareValues(policy bucket.Policy, old kv.Record, present currentValues, now time.Time) (admin.RestoreStatus, []kv.Version) {
	saved, _ := coordinator.VisibleValues(policy, old, now)
	if len(saved) == 0 {
		if old.Shows(0) {
			return admin.RestoreExpired, nil
		}
		return admin.RestorePresent, nil
	}
	written := slices.ContainsFunc(present.values, func(v kv.Version) bool { return !containsValue(saved, v) })
	if written && present.unrelated {
		return admin.RestoreSuperseded, nil
	}
	return findMissingValues(policy, old, saved, present, written)
}

// findMissingValues does the work of compareValues for the visible values (saved) of the backup's record. The
// argument written is true if the key has a value that the backup lacks.
func findMissingValues(
	policy bucket.Policy, old kv.Record, saved []kv.Version, present currentValues, written bool,
) (admin.RestoreStatus, []kv.Version) {
	untouched := !slices.ContainsFunc(present.values, func(v kv.Version) bool { return !old.Holds(v.Dot) })
	fate := admin.RestorePresent
	var missing []kv.Version
	// Restore a counter after the key's other values. It comes back as a plain number, and later increments
	// add to whichever value was written last. A counter is always first in saved, so iterate backward.
	for _, v := range slices.Backward(saved) {
		counter := !old.Holds(v.Dot)
		deleted := untouched || present.tombstone || !present.seen.Covers(v.Dot)
		switch {
		case containsValue(present.values, v):
		case len(present.values) == 0, policy == bucket.Siblings && deleted && (!counter || !written):
			missing = append(missing, v)
		default:
			fate = admin.RestoreSuperseded
		}
	}
	if len(missing) > 0 {
		return admin.RestoreDeleted, missing
	}
	return fate, nil
}

// containsValue reports whether one of the values has the same content and metadata as v.
func containsValue(values []kv.Version, v kv.Version) bool {
	return slices.ContainsFunc(values, func(o kv.Version) bool {
		a, b := &o.Value, &v.Value
		return a.Length == b.Length && a.Checksum == b.Checksum && a.ContentType == b.ContentType && slices.Equal(a.Meta, b.Meta)
	})
}

// classifyRecord reports what has happened to a record since the backup: it is still present, or was
// overwritten, has expired or was deleted. It looks at this replica's copy of the key. It is used for records
// that a plain merge cannot restore.
func (b *Service) classifyRecord(l *admin.BackupRecord) (admin.RestoreStatus, error) {
	if l.Key.Kind == kv.ItemReceipt { // these records only detect retried increments, and hold no client data
		return admin.RestorePresent, nil
	}
	own, err := b.readLocal(l.Key.Own())
	if err != nil {
		return admin.RestoreFailed, err
	}
	now, policy, record := b.cfg.Clock.Time(), policyOf(b.cfg.Buckets(), l.Key.Bucket), own
	since := own.Over(kv.Instant(now.UnixMilli()))
	if l.Key.Kind != 0 {
		if record, err = b.readLocal(l.Key); err != nil {
			return admin.RestoreFailed, err
		}
		policy, record = bucket.LWW, record.Before(since)
	}
	present := currentValues{seen: record.Clock, unrelated: l.Moved}
	present.values, present.tombstone = coordinator.VisibleValues(policy, record, now)
	fate, _ := compareValues(policy, l.Record, present, now)
	if !backup.IsListOrStream(l.Key) || !l.Record.Shows(0) {
		return fate, nil
	}
	// An earlier restore may have copied only part of this list or stream. Its records refer to one another,
	// so all of them are needed. Report every record as deleted, which makes this restore copy the rest.
	if value, ok := own.Latest(since); ok && value.Value.ContentType == wholekey.UnfinishedCopy {
		return admin.RestoreDeleted, nil
	}
	head, err := b.readLocal(l.Key.Of(l.Key.Kind, chunklist.HeadName))
	if fate == admin.RestoreDeleted && head.Shows(since) {
		fate = admin.RestoreSuperseded
	}
	return fate, err
}

// readLocal returns this replica's record of a key. It treats a corrupt record as absent.
func (b *Service) readLocal(key kv.Key) (kv.Record, error) {
	r, err := b.cfg.Store.Get(b.slotOf(key))
	if errors.Is(err, storage.ErrCorrupt) {
		return kv.Record{}, nil
	}
	return r, err
}

func policyOf(buckets bucket.Table, name string) bucket.Policy {
	if e, ok := buckets.Get(name); ok && e.Policy() == bucket.LWW {
		return bucket.LWW
	}
	return bucket.Siblings
}

// undeleteRecords writes again each record whose entry in fates says that it was deleted after the backup. It
// updates the entry with the outcome. If one record of a key's batch fails, the whole batch fails, so that
// the sender repeats it. A dry run makes the same reads and skips the writes.
func (b *Service) undeleteRecords(ctx context.Context, records []admin.BackupRecord, fates []admin.RestoreOutcome, mode admin.RestoreMode) {
	var writes []wholekey.Write
	for from := 0; from < len(records); {
		to := from + 1
		for to < len(records) && records[to].Batch == records[from].Batch {
			to++
		}
		u := &keyUndelete{
			coordinator: b.cfg.Coordinator, keys: b.cfg.Keys, buckets: b.cfg.Buckets, clock: b.cfg.Clock,
			key: records[from].Key.Own(), records: records[from:to], fates: fates[from:to], dryRun: mode.DryRun, allowsParts: mode.NonAtomic,
			batch: records[from].Batch,
		}
		if i := slices.IndexFunc(u.fates, func(f admin.RestoreOutcome) bool { return f.Status == admin.RestoreFailed }); i >= 0 {
			u.failBatch(u.fates[i].Err)
		} else if slices.ContainsFunc(u.fates, func(f admin.RestoreOutcome) bool { return f.Status == admin.RestoreDeleted }) {
			writes = append(writes, u.planWrite())
		}
		from = to
	}
	for page := range slices.Chunk(writes, wholekey.MaxPageWrites) {
		b.cfg.Keys.WritePage(ctx, wholekey.Page{Writes: page, RetriesOnlyRefusals: true}) // a second attempt could add a sibling twice
	}
}

// keyUndelete restores one batch of deleted records that all belong to the same key.
type keyUndelete struct {
	coordinator *coordinator.Coordinator
	keys        wholekey.Writer
	buckets     func() bucket.Table
	clock       *kv.Clock

	key     kv.Key
	records []admin.BackupRecord
	fates   []admin.RestoreOutcome
	dryRun  bool
	// allowsParts is [wholekey.Target.AllowsParts].
	allowsParts bool

	batch   *backup.KeyBatch
	options coordinator.Options
	kinds   []kv.ItemKind // the data types (plain value, set, hash and so on) that the key currently holds in the cluster
}

// planWrite returns the batch's part of a page. It records its result in u.fates.
func (u *keyUndelete) planWrite() wholekey.Write {
	bytes := 0
	for _, r := range u.records {
		for _, v := range r.Record.Live {
			bytes += len(r.Key.Item) + max(int(v.Value.Length), len(v.Value.Inline))
		}
	}
	planned := slices.Clone(u.fates)
	return wholekey.Write{
		Key: u.key, Load: wholekey.EstimateLoad(u.key.Name, len(u.records), bytes),
		Apply: func(ctx context.Context, _ wholekey.Target) (bool, error) {
			copy(u.fates, planned) // an earlier attempt has marked them as failed
			err := u.run(ctx)
			if err != nil {
				u.failBatch(err)
			}
			return true, err
		},
	}
}

func (u *keyUndelete) failBatch(err error) {
	for i := range u.fates {
		u.fates[i] = admin.RestoreOutcome{Status: admin.RestoreFailed, Err: err}
	}
}

func (u *keyUndelete) run(ctx context.Context) error {
	if err := u.checkLinks(); err != nil {
		return err
	}
	if !u.allowsParts && u.needsParts() {
		return wholekey.ErrNeedsParts
	}
	// A bucket with key groups cannot be read until it exists, and a dry run does not create it.
	if e, known := u.buckets().Get(u.key.Bucket); u.dryRun && kv.Grouped(u.key.Bucket) && (!known || e.Deleted) {
		u.setFate(admin.RestoreMerged, u.deletedPositions(func(kv.Key) bool { return true })...)
		return nil
	}
	if err := u.restoreChain(ctx); err != nil {
		return err
	}
	// The value goes last, because only the first data of a missing key restores the key's expiry.
	for _, kind := range slices.Concat(kv.SelectKinds(kv.HasNamedItems), []kv.ItemKind{0}) {
		if err := u.restoreKind(ctx, kind); err != nil {
			return err
		}
	}
	return nil
}

// needsParts reports whether the key's deleted data takes several writes, apart from siblings, which restoreValue counts.
func (u *keyUndelete) needsParts() bool {
	positions := u.deletedPositions(func(kv.Key) bool { return true })
	kind := u.records[positions[0]].Key.Kind
	if u.batch.IsSplit || slices.ContainsFunc(positions, func(i int) bool { return u.records[i].Key.Kind != kind }) {
		return true
	}
	if len(positions) == 1 {
		return false
	}
	ops := make([]kv.Op, 2, 2+len(positions)) // leaves room for the operations on the key's value and expiry
	for _, i := range positions {
		ops = append(ops, itemOp(&u.records[i]))
	}
	return !wholekey.IsOneStep(u.key, ops)
}

// checkLinks refuses the whole batch, even in a dry run, if the bucket's links do not allow some of its deleted data.
func (u *keyUndelete) checkLinks() error {
	var used bucket.Features
	for _, i := range u.deletedPositions(func(kv.Key) bool { return true }) {
		l := &u.records[i]
		if l.Key.Kind != 0 {
			used |= bucket.DataTypes | bucket.KeyExpiry.If(u.batch.Expires != 0)
			continue
		}
		values, _ := coordinator.VisibleValues(policyOf(u.buckets(), u.key.Bucket), l.Record, u.clock.Time())
		used |= bucket.ValueTTL.If(slices.ContainsFunc(values, func(v kv.Version) bool { return v.Value.Expires != 0 }))
	}
	return u.buckets().CheckFeatures(u.key.Bucket, used)
}

// deletedPositions returns the indexes of the deleted records whose keys satisfy match.
func (u *keyUndelete) deletedPositions(match func(kv.Key) bool) (positions []int) {
	for i := range u.records {
		if u.fates[i].Status == admin.RestoreDeleted && match(u.records[i].Key) {
			positions = append(positions, i)
		}
	}
	return positions
}

func (u *keyUndelete) setFate(fate admin.RestoreStatus, positions ...int) {
	for _, i := range positions {
		u.fates[i].Status = fate
	}
}

// restoreChain restores the key's list or stream, but only if the key is currently empty.
func (u *keyUndelete) restoreChain(ctx context.Context) error {
	positions := u.deletedPositions(backup.IsListOrStream)
	if len(positions) == 0 {
		return nil
	}
	fill := wholekey.Part{IsBegun: u.batch.ListBegun, IsUnfinished: u.batch.ListUnfinished}
	fill.ItemExpiry = u.batch.Expires
	for _, i := range positions {
		fill.Items = append(fill.Items, itemOp(&u.records[i]))
	}
	wrote, err := u.fill(ctx, fill)
	if wrote {
		u.setFate(admin.RestoreMerged, positions...)
	} else {
		u.setFate(admin.RestoreSuperseded, positions...)
	}
	return err
}

// fill writes a list or stream to a key that is empty or partly restored, and reports whether the key was in
// such a state. A dry run only checks the state.
func (u *keyUndelete) fill(ctx context.Context, f wholekey.Part) (bool, error) {
	if !u.dryRun {
		return u.keys.Fill(ctx, u.newTarget(), f)
	}
	options := coordinator.Options{R: coordinator.Quorum}
	kinds, err := u.coordinator.KindsOf(ctx, options, u.key)
	if err != nil || len(kinds) == 0 {
		return err == nil, err
	}
	got, err := u.coordinator.Query(ctx, coordinator.Query{Options: options, Key: u.key, NoValues: true})
	return err == nil && got.Own.ContentType == wholekey.UnfinishedCopy, err
}

// restoreKind restores the items of one kind of collection, or the key's own value if kind is 0.
func (u *keyUndelete) restoreKind(ctx context.Context, kind kv.ItemKind) (err error) {
	positions := u.deletedPositions(func(k kv.Key) bool { return k.Kind == kind })
	if len(positions) == 0 {
		return nil
	}
	u.options = u.writeOptions(u.records[positions[0]].Record)
	if u.kinds, err = u.coordinator.KindsOf(ctx, u.options, u.key); err != nil {
		return err
	}
	// Skip a Redis key that has since been re-created with another data type, because restoring would give it
	// two types.
	if !slices.Contains(u.kinds, kind) && slices.ContainsFunc(u.kinds, func(k kv.ItemKind) bool { return !u.batch.HasKind(k) }) {
		u.setFate(admin.RestoreSuperseded, positions...)
		return nil
	}
	if kind == 0 {
		u.fates[positions[0]].Status, err = u.restoreValue(ctx, &u.records[positions[0]])
		return err
	}
	for len(positions) > 0 {
		n := len(positions)
		if u.allowsParts {
			n = u.countFitting(positions)
		}
		if err := u.restoreItems(ctx, positions[:n]); err != nil {
			return err
		}
		positions = positions[n:]
	}
	return nil
}

// writeOptions returns the options for writing a backup record again: a quorum write that is synced to disk.
// The write uses the bucket's replication factor, or the record's own if that is higher. A linearizable or
// linked bucket, or one with replicas_only, always uses its own factor.
func (u *keyUndelete) writeOptions(old kv.Record) coordinator.Options {
	o := coordinator.Options{
		N: int(old.NMax), R: coordinator.Quorum, W: coordinator.Quorum, Durability: coordinator.DurabilitySync, Timeout: undeleteTimeout,
	}
	if e, err := u.coordinator.BucketOf(u.key); err == nil && (e.HasFixedN() || e.N >= o.N) {
		o.N = 0
	}
	return o
}

// restoreValue restores the missing values of the key itself, as opposed to its collection items.
func (u *keyUndelete) restoreValue(ctx context.Context, l *admin.BackupRecord) (admin.RestoreStatus, error) {
	got, err := u.coordinator.Get(ctx, coordinator.Get{Options: u.options, Key: u.key, NoValues: true})
	if err != nil {
		return admin.RestoreFailed, err
	}
	present := currentValues{seen: got.Token.Seen, tombstone: got.Deleted, unrelated: l.Moved}
	for i := range got.Values {
		present.values = append(present.values, got.Values[i].Version)
	}
	policy, now := policyOf(u.buckets(), u.key.Bucket), u.clock.Time()
	fate, missing := compareValues(policy, l.Record, present, now)
	if fate != admin.RestoreDeleted {
		return fate, nil
	}
	if len(missing) > 1 && !u.allowsParts {
		return admin.RestoreFailed, wholekey.ErrNeedsParts
	}
	if u.dryRun {
		return admin.RestoreMerged, nil
	}
	if err = u.writeValues(ctx, l, policy, missing); wholekey.WasRefused(err, kv.CodePrecondition) {
		return admin.RestoreSuperseded, nil
	}
	return admin.RestoreMerged, err
}

func (u *keyUndelete) writeValues(ctx context.Context, l *admin.BackupRecord, policy bucket.Policy, missing []kv.Version) error {
	// Each write gets a new timestamp, so write the oldest sibling first. The latest value then stays the latest.
	slices.SortStableFunc(missing, func(a, b kv.Version) int { return cmp.Compare(a.Value.Stamp, b.Value.Stamp) })
	limit, err := u.findTTLLimit(ctx)
	if err != nil {
		return err
	}
	values := make([]kv.Op, len(missing))
	for i, v := range missing {
		values[i] = kv.Op{Verb: kv.VerbSet, Value: valueBytes(l, v), ContentType: v.Value.ContentType, Meta: v.Value.Meta}
		if v.Value.Expires < limit {
			values[i].Ends = v.Value.Expires
		}
	}
	if policy == bucket.LWW {
		return u.keys.CreateValue(ctx, u.newTarget(), values[0], u.kinds)
	}
	return u.keys.AddSiblings(ctx, u.newTarget(), values)
}

// newTarget returns the destination of the key's writes. In its own bucket, a key keeps its lack of an expiry.
func (u *keyUndelete) newTarget() wholekey.Target {
	return wholekey.Target{
		Options: u.options, Key: u.key, NoDefaultTTL: u.batch.NeverExpires || !u.records[0].Moved, AllowsParts: u.allowsParts,
	}
}

// findTTLLimit returns the time before which a restored value must expire to keep its TTL. Otherwise that TTL would change
// when the key's items expire, so the value expires with them instead.
func (u *keyUndelete) findTTLLimit(ctx context.Context) (int64, error) {
	switch {
	case !slices.ContainsFunc(u.kinds, func(k kv.ItemKind) bool { return k != 0 }):
		return math.MaxInt64, nil
	case !u.coordinator.MarksTTL():
		return 0, nil
	}
	got, err := u.coordinator.Query(ctx, coordinator.Query{Options: u.options, Key: u.key, NoValues: true})
	return cmp.Or(got.KeyExpiry, math.MaxInt64), err
}

// countFitting returns how many of the records with the given indexes fit into one write, counting from the
// first.
func (u *keyUndelete) countFitting(positions []int) int {
	size := 0
	for n, i := range positions {
		size += u.records[i].Key.Size() + int(u.records[i].Record.Bytes())
		if n == undeleteItems || n > 0 && size > undeleteBytes {
			return n
		}
	}
	return len(positions)
}

// restoreItems writes the given items of one collection, skipping those that already exist in the cluster.
func (u *keyUndelete) restoreItems(ctx context.Context, positions []int) error {
	kind := u.records[positions[0]].Key.Kind
	for range undeleteAttempts {
		missing, ops, err := u.findMissingItems(ctx, positions)
		if err != nil || len(missing) == 0 {
			return err
		}
		if !u.dryRun {
			err = u.keys.CreateItems(ctx, u.newTarget(), wholekey.Contents{Items: ops, ItemExpiry: u.batch.Expires}, u.kinds)
		}
		switch {
		case err == nil:
			if u.setFate(admin.RestoreMerged, missing...); !slices.Contains(u.kinds, kind) {
				u.kinds = append(u.kinds, kind)
			}
			return nil
		case wholekey.WasRefused(err, kv.CodeWrongKind):
			u.setFate(admin.RestoreSuperseded, missing...)
			return nil
		case !wholekey.WasRefused(err, kv.CodePrecondition):
			return err
		}
	}
	return &kv.Error{Code: kv.CodeOverloaded, Message: "clients keep writing the items that are being restored: run the restore again"}
}

// findMissingItems reads the given collection items from a quorum. It returns the indexes of the missing
// items and the operations that restore them. It marks each item that does exist as either present or
// superseded by a newer value.
func (u *keyUndelete) findMissingItems(ctx context.Context, positions []int) (missing []int, ops []coordinator.Op, err error) {
	look := coordinator.Query{Options: u.options, Key: u.key, NoValues: true}
	for _, i := range positions {
		look.Items = append(look.Items, coordinator.Item{Kind: u.records[i].Key.Kind, Name: u.records[i].Key.Item})
	}
	got, err := u.coordinator.Query(ctx, look)
	if err != nil {
		return nil, nil, err
	}
	for n, i := range positions {
		switch op := itemOp(&u.records[i]); {
		case !got.Items[n].Exists:
			missing, ops = append(missing, i), append(ops, op)
		case bytes.Equal(got.Items[n].Data, op.Value):
			u.setFate(admin.RestorePresent, i)
		default:
			u.setFate(admin.RestoreSuperseded, i)
		}
	}
	return missing, ops, nil
}

// itemOp returns the operation that sets an item to its value in the backup.
func itemOp(l *admin.BackupRecord) coordinator.Op {
	shown, v := coordinator.EntryOf(l.Key.Item, l.Record, bucket.LWW, 0)
	if v.Value.External {
		shown.Data = valueBytes(l, v)
	}
	op := coordinator.Op{Verb: coordinator.VerbSet, Item: coordinator.Item{Kind: l.Key.Kind, Name: l.Key.Item}, Value: shown.Data}
	if tail, ok := l.Record.NameTail(); ok {
		op.NameTail = string(valueBytes(l, tail))
	}
	return op
}

// valueBytes returns the bytes of one value of a backup record. Decoding has already checked that the record
// contains them.
func valueBytes(l *admin.BackupRecord, v kv.Version) []byte {
	if i := slices.IndexFunc(l.Blobs, func(b kv.Blob) bool { return b.Dot == v.Dot }); i >= 0 {
		return l.Blobs[i].Data
	}
	return v.Value.Inline
}
