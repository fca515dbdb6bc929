package home

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// This file enforces unique indexes. It checks the records that a step has computed, and not its request, so the check covers every
// kind of write. A step that claims a value (see [index.Claims]) stops, locks its whole group, looks up the value's holders, and runs
// again. Without that lock, two steps could both find no holder:
//
//  1. A put of key A finds no holder of the value.
//  2. A put of key B finds none either, because the first put is not committed yet.
//  3. Both are committed.

// errNeedsGroupLock makes [Sequencer.runAsHome] run a request again, with its whole group locked.
var errNeedsGroupLock = fmt.Errorf("%w, and on its group", write.ErrNeedsLock)

// maxConcurrentLookups limits the values whose holders one step looks up at a time.
const maxConcurrentLookups = 64

// uniqueFacts is what a request has read for the check of its step. The store's goroutine must not wait for such reads. The facts
// are valid only while the request keeps its group locked.
type uniqueFacts struct {
	holders     map[indexedValue][]string
	largeValues map[documentID][]index.Value
}

type indexedValue struct {
	index index.Definition
	value index.Value
}

type documentID struct {
	index index.Definition
	name  string
	dot   vclock.Dot
}

type largeDocument struct {
	documentID

	version kv.Version
}

// missingFactsError stops a step whose check needs more [uniqueFacts].
type missingFactsError struct {
	values    []indexedValue
	documents []largeDocument
}

func (*missingFactsError) Error() string {
	return "the step has not been checked against a unique index"
}

// CheckUnique implements [write.Home].
//
// It reads the bucket's indexes anew, in the store's serial order. A step that has passed without a check is therefore in the store's
// queue before the node confirms that it enforces the index.
func (hr *homeRequest) CheckUnique(hw *write.HomeWrite, stored []kv.Record) error {
	if _, isGrouped := hr.key.Group(); !isGrouped {
		return nil
	}
	b, err := hr.sq.pool.BucketOf(hr.key)
	if err != nil || len(b.EnforcedIndexes()) == 0 {
		return err
	}
	changes, blobs := describeChanges(hw, stored, b.Policy(), cmp.Or(hw.Step.At, hr.sq.pool.Clock.Now()))
	var missing missingFactsError
	for i := range b.EnforcedIndexes() {
		if err := hr.facts.checkIndex(&b.EnforcedIndexes()[i], changes, blobs, &missing); err != nil {
			return err
		}
	}
	if len(missing.values)+len(missing.documents) > 0 {
		return &missing
	}
	return nil
}

// describeChanges returns how a step changes the values of keys, and the large values that it adds to each.
func describeChanges(
	hw *write.HomeWrite, stored []kv.Record, policy bucket.Policy, now kv.HLC,
) (changes []index.KeyChange, blobs map[string][]kv.Blob) {
	before, blobs := make(map[string]*kv.Record), make(map[string][]kv.Blob)
	for i, slot := range hw.Slots {
		if slot.Key.Kind == 0 {
			before[slot.Key.Name] = &stored[i]
		}
	}
	for i := range hw.Changes {
		if c := &hw.Changes[i]; c.Slot.Key.Kind == 0 {
			name := c.Slot.Key.Name
			blobs[name], changes = c.Blobs, append(changes, index.KeyChange{
				Name: name, Before: before[name].View(policy.IsLWW(), now.Time()).Values(), After: c.Record.View(policy.IsLWW(), now.Time()).Values(),
			})
		}
	}
	return changes, blobs
}

// checkIndex checks a step against one index, as far as the facts allow. It adds those that it lacks to missing.
func (f *uniqueFacts) checkIndex(
	d *index.Definition, changes []index.KeyChange, blobs map[string][]kv.Blob, missing *missingFactsError,
) error {
	claims := d.FindClaims(changes, func(name string, v *kv.Version) []index.Value {
		data, id := v.Value.Inline, documentID{*d, name, v.Dot}
		if i := slices.IndexFunc(blobs[name], func(b kv.Blob) bool { return b.Dot == v.Dot }); i >= 0 {
			data = blobs[name][i].Data
		} else if v.Value.External {
			values, isKnown := f.largeValues[id]
			if !isKnown {
				missing.documents = append(missing.documents, largeDocument{id, *v})
			}
			return values
		}
		values, _ := d.Extract(data) // a document beyond the limits is not indexed
		return values
	})
	if len(missing.documents) > 0 {
		return nil
	}
	for _, v := range claims.Values() {
		holders, isKnown := f.holders[indexedValue{*d, v}]
		if !isKnown {
			missing.values = append(missing.values, indexedValue{*d, v})
		} else if err := claims.Check(v, holders); err != nil {
			return err
		}
	}
	return nil
}

// startCheckedStep is [write.Writer.StartStep], which it repeats until the step has all facts for its check.
func (hr *homeRequest) startCheckedStep(ctx context.Context, in *write.Step) (*write.HomeWrite, error) {
	for {
		rep, err := hr.sq.writer.StartStep(ctx, hr.pl, *in)
		missing, ok := errors.AsType[*missingFactsError](err)
		switch {
		case !ok:
			return rep, err
		case !hr.tryLockGroup():
			return nil, errNeedsGroupLock
		case ctx.Err() != nil:
			return nil, message.NotStarted(ctx.Err())
		}
		if err := hr.readFacts(ctx, missing); err != nil {
			return nil, err
		}
	}
}

// readFacts adds the missing facts to hr.facts.
func (hr *homeRequest) readFacts(ctx context.Context, missing *missingFactsError) error {
	if hr.facts.holders == nil {
		hr.facts = uniqueFacts{holders: make(map[indexedValue][]string), largeValues: make(map[documentID][]index.Value)}
	}
	for _, d := range missing.documents {
		values, err := hr.extractLocal(ctx, &d.index, d.name, &d.version)
		if err != nil {
			return err
		}
		hr.facts.largeValues[d.documentID] = values
	}
	for batch := range slices.Chunk(missing.values, maxConcurrentLookups) {
		var all sync.WaitGroup
		names, errs := make([][]string, len(batch)), make([]error, len(batch))
		for i, v := range batch {
			hr.sq.pool.SpawnOrRun(&all, func() { names[i], errs[i] = hr.fetchCandidates(ctx, v) })
		}
		all.Wait()
		err := cmp.Or(errs...)
		for i := 0; i < len(batch) && err == nil; i++ {
			hr.facts.holders[batch[i]], err = hr.selectHolders(ctx, batch[i], names[i])
		}
		if err != nil {
			return err
		}
		hr.NoteProgress()
	}
	return nil
}

// fetchCandidates returns the keys that have an entry for a value on this node or on a quorum. This node's entries would not do:
//
//  1. Node 1 is down while the other replicas store key A.
//  2. Node 1 returns and becomes the home. No request uses A, so nothing copies it.
//  3. Node 1 finds no entry, and gives the value to key B.
//
// A change that no quorum has applied yet is either from this term, and then in this node's store, or in the log record of an earlier
// term, which makes the step start again after a takeover.
func (hr *homeRequest) fetchCandidates(ctx context.Context, v indexedValue) (names []string, err error) {
	group, _ := v.index.GroupOf(hr.key.Name)
	req := message.ListRequest{
		Bucket: hr.key.Bucket, Index: v.index.ID, Group: group, After: index.Below(v.value), Before: index.Above(v.value),
		N: max(hr.pl.N, hr.pl.MaxN), Limit: message.MaxList,
	}
	for more := true; more; {
		lists, err := hr.fetchNames(ctx, req)
		if err != nil {
			return nil, err
		}
		var entries []list.MergedName
		entries, more = list.Merge(lists, false, func(kv.NodeID, string) bool { return true })
		for i := range entries {
			_, name, _ := index.SplitPosition(entries[i].Name)
			names, req.After = append(names, name), entries[i].Name
		}
	}
	return names, nil
}

// selectHolders returns those of the named keys that hold the value now.
func (hr *homeRequest) selectHolders(ctx context.Context, v indexedValue, names []string) (holders []string, err error) {
	b, err := hr.sq.pool.BucketOf(hr.key)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		key := kv.Key{Bucket: hr.key.Bucket, Name: name}
		if err := hr.catchUpWith(ctx, key); err != nil {
			return nil, err
		}
		own, err := hr.readLocal(key)
		if err != nil {
			return nil, err
		}
		for _, document := range own.View(b.Policy().IsLWW(), hr.sq.pool.Clock.Now().Time()).Values() {
			values, err := hr.extractLocal(ctx, &v.index, name, &document)
			if err != nil {
				return nil, err
			}
			if slices.Contains(values, v.value) {
				holders = append(holders, name)
			}
		}
	}
	return holders, nil
}

// extractLocal returns the indexed values of a document in this node's store.
func (hr *homeRequest) extractLocal(ctx context.Context, d *index.Definition, name string, v *kv.Version) (_ []index.Value, err error) {
	data := v.Value.Inline
	if v.Value.External {
		key := kv.Key{Bucket: hr.key.Bucket, Name: name}
		if data, err = hr.sq.reader.FetchValueFrom(ctx, hr.pl, key, *v, read.Source{ID: hr.sq.pool.Self}); err != nil {
			return nil, message.NotStarted(err)
		}
	}
	values, _ := d.Extract(data) // a document beyond the limits is not indexed
	return values, nil
}

// recordTaken returns err, the refusal of a procedure's step by a unique index. For a retry it first stores the refusal as the reply,
// as [homeRequest.recordRefusal] does for other writes.
func (t *homeTxn) recordTaken(ctx context.Context, err error) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || e.Code != kv.CodeTaken || len(t.procedures) > 1 || !t.IsRetry(0) {
		return err
	}
	t.txn.Replies = [][]byte{write.EncodeRefusal(e)}
	if err := t.storeAtHome(ctx, message.Put{Ops: []message.Op{{Verb: message.VerbResend}}}, nil); err != nil {
		return err
	}
	final := *e
	final.Final = true
	return &final
}
