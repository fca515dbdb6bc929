package node

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/ring"
)

// backups is what a node does for backups. It implements [api.Backups].
type backups struct{ *Core }

// errNotOwned says that another node is to be asked.
var errNotOwned = &kv.Error{Code: kv.CodeNotReady, RetryAfter: time.Second, Message: "this node does not own the partition any more, " +
	"or not yet: ask one that the layout names"}

// owned reports whether this node is an owner of all partitions.
func (b backups) owned(partitions []uint16) bool {
	view := b.views.Current()
	return !slices.ContainsFunc(partitions, func(p uint16) bool {
		return int(p) >= view.Partitions() || !slices.Contains(view.Owners(ring.Partition(p), kv.MaxN), b.id)
	})
}

// Look implements [api.Backups].
func (b backups) Look(ctx context.Context, partitions []uint16) ([]backup.Look, error) {
	if !b.owned(partitions) {
		return nil, errNotOwned
	}
	missed, err := b.repairs.exchanger.Gather(ctx, partitions)
	if errors.Is(err, antientropy.ErrUnregistered) {
		err = &kv.Error{Code: kv.CodeNotReady, RetryAfter: time.Second, Message: err.Error()}
	}
	if err != nil {
		return nil, err
	}
	out := make([]backup.Look, len(partitions))
	for i, p := range partitions {
		out[i] = backup.Look{Partition: int(p), Reap: b.replica.Sent(p)}
		out[i].Tree = b.store.Tree(p, 0) // after the number
		out[i].Away, out[i].Before = b.names(missed[p]), b.names(b.before(p))
	}
	return out, nil
}

func (b backups) names(ids []kv.NodeID) (out []string) {
	for _, id := range ids {
		out = append(out, b.NodeName(id))
	}
	return out
}

// before returns the owners of a partition that stand before this one, in the layout in
// force that has it foremost.
func (b backups) before(partition uint16) (out []kv.NodeID) {
	found := false
	for _, l := range b.views.Current().Active() {
		owners := l.Owners(ring.Partition(partition))
		if i := slices.Index(owners, b.id); i >= 0 && (!found || i < len(out)) {
			out, found = owners[:i], true
		}
	}
	return out
}

// Deletes implements [api.Backups].
func (b backups) Deletes() map[string]uint64 {
	out := make(map[string]uint64)
	table := b.properties.Current()
	for name, e := range table.All() {
		if n := deletes(e); n > 0 {
			out[name] = n
		}
	}
	return out
}

// deletes counts how often a bucket was deleted.
func deletes(e bucket.Entry) uint64 {
	if e.Life == 0 || e.Deleted {
		return e.Life
	}
	return e.Life - 1
}

// Read implements [api.Backups].
func (b backups) Read(ctx context.Context, want backup.Want, fn func(record []byte) error) error {
	if !b.owned([]uint16{uint16(want.Partition)}) {
		return errNotOwned
	}
	scan := b.scanPresent
	if want.Snapshot != 0 {
		scan = b.scanSnapshot
	}
	var record, sent []byte
	work := shift{core: b.Core, began: time.Now()}
	for first, last := range leafRuns(want.Leaves) {
		err := scan(ctx, want, first, last, func(key kv.Key, r kv.Record, digest uint64, values [][]byte) (err error) {
			if record, err = backup.AppendRecord(record[:0], key, want.Partition, r, values); err != nil {
				return err
			}
			sent = backup.AppendSent(sent[:0], key, digest, record)
			if err := work.pause(ctx); err != nil {
				return err
			}
			defer work.resume()
			return fn(sent)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// leafRuns yields the first and the last leaf of each run of consecutive leaves.
func leafRuns(leaves []uint8) iter.Seq2[uint8, uint8] {
	return func(yield func(first, last uint8) bool) {
		for from, to := 0, 1; from < len(leaves); from, to = to, to+1 {
			for to < len(leaves) && leaves[to] == leaves[to-1]+1 {
				to++
			}
			if !yield(leaves[from], leaves[to-1]) {
				return
			}
		}
	}
}

// recordVisitor receives a record with its digest and the contents of its siblings.
type recordVisitor = func(key kv.Key, r kv.Record, digest uint64, values [][]byte) error

// scanPresent reads leaves without a snapshot, which is how the command of release 0.3 asks for them.
func (b backups) scanPresent(ctx context.Context, want backup.Want, first, last uint8, visit recordVisitor) error {
	return b.store.ScanLeaves(uint16(want.Partition), first, last, kv.Key{}, func(key kv.Key, r kv.Record, digest uint64) error {
		values, err := b.values(ctx, key, r)
		if errors.Is(err, errOverwritten) {
			r, values, err = b.present(ctx, key)
			digest = kv.Digest(key, kv.AppendRecord(nil, r))
		}
		if err != nil || r.Absent() {
			return err
		}
		return visit(key, r, digest, values)
	})
}

// errOverwritten says that a large value was replaced since its record was read.
var errOverwritten = errors.New("the value was replaced")

func (b backups) slot(key kv.Key) kv.Slot {
	return kv.Slot{Partition: uint16(b.PartitionOf(key)), Key: key}
}

// present returns the record of a key as it is by now, with its values.
func (b backups) present(ctx context.Context, key kv.Key) (r kv.Record, values [][]byte, err error) {
	for {
		if r, err = b.store.OnDisk(b.slot(key)); err != nil {
			return r, nil, err
		}
		if values, err = b.values(ctx, key, r); !errors.Is(err, errOverwritten) || ctx.Err() != nil {
			return r, values, err
		}
	}
}

// values returns the values of a record. What this disk has lost of them is fetched from
// another owner.
func (b backups) values(ctx context.Context, key kv.Key, r kv.Record) ([][]byte, error) {
	out := make([][]byte, len(r.Live))
	for i, v := range r.Live {
		data, err := b.replica.ValueOf(key, 0, v)
		if err != nil {
			if now, read := b.store.OnDisk(b.slot(key)); read == nil && !now.Holds(v.Dot) {
				return nil, errOverwritten
			}
		}
		for _, owner := range b.views.Current().Owners(b.PartitionOf(key), int(r.NMax)) {
			if err == nil {
				break
			}
			if owner != b.id && b.client.PullValue(ctx, owner, key, v) == nil {
				data, err = b.replica.ValueOf(key, 0, v)
			}
		}
		if err != nil {
			return nil, err
		}
		out[i] = data
	}
	return out, nil
}

// Restore implements [api.Backups].
func (b backups) Restore(ctx context.Context, records []api.Late, deleted bool) []api.Fate {
	fates := b.restore(ctx, records)
	if deleted {
		b.undelete(ctx, records, fates)
	}
	return fates
}

func (b backups) restore(ctx context.Context, records []api.Late) []api.Fate {
	fates := make([]api.Fate, len(records))
	if err := b.raiseEpochs(ctx, records); err != nil {
		for i := range fates {
			fates[i] = api.Fate{What: api.LateFailed, Err: err}
		}
		return fates
	}
	var merged []int
	for i := range records {
		fates[i] = b.judge(records[i], records[i].Reap)
		if fates[i].What == api.LateRestored {
			if err := b.dropOutdatedWrites(&records[i]); err != nil {
				fates[i] = api.Fate{What: api.LateFailed, Err: err}
			}
		}
		if fates[i].What == api.LateRestored {
			merged = append(merged, i)
		}
	}
	if !slices.ContainsFunc(merged, func(i int) bool { return !records[i].Record.Plain() || records[i].Key.Kind != 0 }) {
		b.merge(ctx, records, fates, merged)
		return fates
	}
	err := b.typed(ctx)
	if err == nil && slices.ContainsFunc(merged, func(i int) bool { return records[i].Record.Schema(records[i].Key) == kv.SchemaLarge }) {
		err = b.allowLarge(ctx)
	}
	if err != nil {
		for _, i := range merged {
			fates[i] = api.Fate{What: api.LateFailed, Err: err}
		}
		return fates
	}
	b.merge(ctx, records, fates, merged)
	return fates
}

// judge says what is to become of a record, beside what this owner has of its key.
func (b backups) judge(l api.Late, then uint64) api.Fate {
	partition := uint16(b.PartitionOf(l.Key))
	now := b.replica.Number(partition)
	if e, _ := b.properties.Current().Get(l.Key.Bucket); deletes(e) > l.Deletes {
		then = now + 1 // its bucket was deleted since, and so was what it held
	}
	present, err := b.readLocal(l.Key)
	if err != nil {
		return api.Fate{What: api.LateFailed, Err: err}
	}
	// A merge cannot bring back a value that this replica has seen deleted, even if it would add
	// other details of the record.
	deleted := l.Record.Shows(0) && !present.Shows(0) && present.Clock.Dominates(l.Record.Clock)
	if !deleted && !mustKeep(present, l.Record) && reap.Judge(l.Key, l.Record, present, then, now) == reap.Restore {
		return api.Fate{What: api.LateRestored}
	}
	fate, err := b.classify(&l)
	if err != nil {
		return api.Fate{What: api.LateFailed, Err: err}
	}
	return api.Fate{What: fate}
}

// merge merges the records at some places as any that come late, and has the other owners
// fetch them.
func (b backups) merge(ctx context.Context, records []api.Late, fates []api.Fate, places []int) {
	parcels := make([]kv.Parcel, len(places))
	for n, i := range places {
		l := &records[i]
		parcels[n] = kv.Parcel{Key: l.Key, Reap: l.Reap, Record: kv.AppendRecord(nil, l.Record)}
	}
	errs := b.replica.MergeParcels(ctx, b.views.Current().Digest(), parcels, valuesIn(records))
	synced := b.replica.Sync(ctx)
	var done []int
	for n, i := range places {
		err := errs[n]
		if err == nil {
			err = synced
		}
		stale, reaped := errors.AsType[*message.StaleReapError](err)
		switch {
		case reaped:
			fates[i] = b.judge(records[i], stale.Number+1) // any other number than the present one
		case errors.Is(err, message.ErrNotOwner):
			fates[i] = api.Fate{What: api.LateFailed, Err: fmt.Errorf("an owner that keeps it for n=%d is away: restore again once all are up",
				records[i].Record.NMax)}
		case err != nil:
			fates[i] = api.Fate{What: api.LateFailed, Err: err}
		default:
			done = append(done, i)
		}
	}
	b.spread(ctx, records, fates, done)
}

// valuesIn returns the external values of records.
func valuesIn(records []api.Late) replica.Values {
	return func(_ context.Context, key kv.Key, v kv.Version) ([]byte, error) {
		for i := range records {
			if records[i].Key != key {
				continue
			}
			for _, b := range records[i].Blobs {
				if b.Dot == v.Dot {
					return b.Data, nil
				}
			}
		}
		return nil, errors.New("the backup has no such value")
	}
}

// spread has the other owners of records that were merged fetch them, and notes of which
// too few hold them.
func (b backups) spread(ctx context.Context, records []api.Late, fates []api.Fate, merged []int) {
	held := make([]int, len(records))
	owners := make([][]kv.NodeID, len(records))
	lacking := make(map[kv.NodeID][]int)
	for _, i := range merged {
		key, held := records[i].Key, &held[i]
		*held = 1
		// The present record may have more owners than the one of the backup.
		r, err := b.store.Get(kv.Slot{Partition: uint16(b.PartitionOf(key)), Key: key})
		if err != nil {
			fates[i] = api.Fate{What: api.LateFailed, Err: err}
			continue
		}
		owners[i] = b.views.Current().Owners(b.PartitionOf(key), int(r.NMax))
		for _, owner := range owners[i] {
			if owner != b.id {
				lacking[owner] = append(lacking[owner], i)
			}
		}
	}
	var mu sync.Mutex
	var running sync.WaitGroup
	for owner, places := range lacking {
		running.Go(func() {
			left := b.give(ctx, owner, records, places)
			mu.Lock()
			defer mu.Unlock()
			for _, i := range places {
				if !slices.Contains(left, i) {
					held[i]++
				}
			}
		})
	}
	running.Wait()
	for _, i := range merged {
		if 2*held[i] <= len(owners[i]) {
			fates[i] = api.Fate{What: api.LateFailed, Err: fmt.Errorf(
				"%d of %d owners have it yet, and reads may miss it: see starling status, and restore again", held[i], len(owners[i]))}
		}
	}
}

// give has another owner fetch records from this one, and returns the places of those that
// it does not hold by the end of ctx. It is reminded of them.
func (b backups) give(ctx context.Context, owner kv.NodeID, records []api.Late, places []int) (left []int) {
	left = slices.Clone(places)
	for len(left) > 0 && b.client.Connected(owner) && ctx.Err() == nil {
		some := left[:min(len(left), givenAtOnce)]
		keys := make([]kv.Key, len(some))
		for n, i := range some {
			keys[n] = records[i].Key
		}
		held, _, wait, err := b.client.Nudge(ctx, owner, 0, keys, false)
		if told, ok := errors.AsType[*kv.Error](err); ok && told.Code == kv.CodeOverloaded {
			wait = told.RetryAfter
		} else if err != nil {
			break
		}
		still := slices.Clone(left[len(some):])
		for n, i := range some {
			if n >= len(held) || !held[n] {
				still = append(still, i)
			}
		}
		if len(still) == len(left) {
			wait = max(wait, giveAgain)
		}
		left = still
		_ = deadline.Sleep(ctx, wait)
	}
	for _, i := range left {
		b.repairs.Missed(owner, uint16(b.PartitionOf(records[i].Key)), records[i].Key)
	}
	return left
}

const (
	givenAtOnce = 1 << 10
	giveAgain   = 50 * time.Millisecond
)
