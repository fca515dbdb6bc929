package wholekey

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// leaderless implements [Procedures] for a bucket without homes, with quorum reads and conditional writes.
type leaderless struct{ store Store }

func (w Writer) chooseProcedures(key kv.Key) Procedures {
	if b, _ := w.Store.BucketOf(key); b.HasHomes { // the request reports an unusable bucket
		return w.Procedures
	}
	return leaderless{w.Store}
}

// maxReadAttempts limits how often a key is read again because it changed between two pages.
const maxReadAttempts = 50

// ReadKey reads a key until it has stayed the same throughout one attempt. The checksums of its collections show that if the
// replicas agree on them. Otherwise two attempts in a row must find the same contents.
func (l leaderless) ReadKey(ctx context.Context, o coordinator.Options, key kv.Key) (Contents, error) {
	o.R = coordinator.Quorum
	state := coordinator.Query{Options: o, Key: key, Counts: message.ItemKinds}
	before, err := l.store.Query(ctx, state)
	if err != nil {
		return Contents{}, err
	}
	var lastDigest uint64
	for attempt := range maxReadAttempts {
		c, reads, err := l.readContents(ctx, o, key, &before)
		if err != nil || reads == 0 {
			return c, err
		}
		after, err := l.store.Query(ctx, state)
		if err != nil || isUnchanged(&before, &after) {
			return c, err
		}
		digest := c.Digest()
		if attempt > 0 && digest == lastDigest {
			return c, nil
		}
		before, lastDigest = after, digest
	}
	return Contents{}, &kv.Error{
		Code: kv.CodeOverloaded, Message: fmt.Sprintf("%v kept changing while it was read: copy it when there are fewer writes", key),
	}
}

func isUnchanged(before, after *coordinator.QueryResult) bool {
	return before.Own.Stamp == after.Own.Stamp && before.Cutoff == after.Cutoff && before.KeyExpiry == after.KeyExpiry &&
		slices.Equal(before.Sums, after.Sums) && !slices.ContainsFunc(after.Sums, func(s message.ItemSum) bool { return !s.Known })
}

// readContents returns the value in state, with the collections that state has counted, and the number of reads that they took.
func (l leaderless) readContents(
	ctx context.Context, o coordinator.Options, key kv.Key, state *coordinator.QueryResult,
) (c Contents, reads int, err error) {
	if own := &state.Own; own.Exists {
		ends := cmp.Or(state.Expiry, state.KeyExpiry)
		c.Values = []kv.Op{{Verb: kv.VerbSet, Value: own.Data, ContentType: own.ContentType, Meta: own.Meta, Ends: ends}}
	}
	for i, count := range state.Counts {
		r := coordinator.Range{Kind: message.ItemKinds[i], Limit: coordinator.MaxRange}
		for more := !count.Known || count.Len() > 0; more; more = r.From != "" {
			got, err := l.store.Query(ctx, coordinator.Query{Options: o, Key: key, Ranges: []coordinator.Range{r}})
			if err != nil {
				return c, reads, err
			}
			for _, e := range got.Pages[0].Items {
				c.Items = append(c.Items, kv.Op{Verb: kv.VerbSet, Item: kv.Item{Kind: r.Kind, Name: e.Name}, NameTail: e.NameTail, Value: e.Data})
			}
			r.From, reads = got.Pages[0].Next, reads+1
		}
	}
	if len(c.Items) > 0 {
		c.ItemExpiry = state.KeyExpiry
	}
	return c, reads, nil
}

// FillKey implements [Procedures]. A client's write that is concurrent with a later part of a large key may be replaced.
func (l leaderless) FillKey(ctx context.Context, o coordinator.Options, key kv.Key, ops []kv.Op, isFirst bool) (bool, error) {
	if slices.ContainsFunc(ops, isListOrStream) {
		return false, newNoHomesError(key.Bucket)
	}
	o.R, o.W = coordinator.Quorum, coordinator.Quorum
	q := coordinator.Query{Options: o, Key: key, NoValues: true, Kinds: true}
	got, err := l.store.Query(ctx, q)
	switch {
	case err != nil:
		return false, err
	case isFirst && !got.Own.Exists && len(got.Kinds) == 0:
		return l.createKey(ctx, o, key, ops)
	case !got.Own.Exists || got.Own.ContentType != UnfinishedCopy:
		return false, nil
	}
	items := ops[:slices.IndexFunc(ops, func(op kv.Op) bool { return op.Item.Kind == 0 })] // the value or the mark follows the items
	for _, op := range items {
		q.Items = append(q.Items, op.Item)
	}
	if got, err = l.store.Query(ctx, q); err != nil {
		return false, err
	}
	m := coordinator.Mutation{Options: o, Key: key}
	for i, op := range ops {
		if i >= len(items) || !got.Items[i].Exists {
			m.Ops = append(m.Ops, op)
		}
	}
	_, err = l.store.Mutate(ctx, m)
	return err == nil, err
}

// createKey applies ops to a key that was missing. It replaces nothing that a client has written since, and reports false if it
// finds such data.
func (l leaderless) createKey(ctx context.Context, o coordinator.Options, key kv.Key, ops []kv.Op) (bool, error) {
	m := coordinator.Mutation{Options: o, Key: key, Precondition: coordinator.PreconditionNoItems}
	for _, op := range ops {
		switch {
		case op.Verb == kv.VerbRemove: // there is no mark to remove
		case op.Verb == kv.VerbSet && op.Item.Kind == 0:
			op.Exclusive = true
			m.Ops = slices.Insert(m.Ops, 0, op) // only the first operation makes a mutation an exclusive write of the value
		default:
			m.Ops = append(m.Ops, op)
		}
	}
	_, err := l.store.Mutate(ctx, m)
	if WasRefused(err, kv.CodePrecondition) {
		return false, nil
	}
	return err == nil, err
}
