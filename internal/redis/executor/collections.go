package executor

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// Collections is the coordinator as the HTTP API uses it. In a linearizable bucket, it turns the requests that the
// coordinator would serve with several reads or writes into one step at the key's home.
type Collections struct {
	coordinator.Sampler
}

// Query reads pages of a key's collections from one committed version. Entries that were read at the home have no
// metadata.
func (c Collections) Query(ctx context.Context, q coordinator.Query) (got coordinator.QueryResult, err error) {
	if len(q.Ranges) == 0 { // this takes a single read
		return c.Sampler.Query(ctx, q)
	}
	err = c.readSnapshot(ctx, q.Options, q.Key, message.ItemQuery{Ranges: q.Ranges}, func(o coordinator.Options) (err error) {
		q.Options = o
		got, err = c.Sampler.Query(ctx, q)
		return err
	}, func(rd *wire.Reader) { got = readPages(rd) })
	return got, err
}

// ByScore reads a page of a sorted set from one committed version.
func (c Collections) ByScore(ctx context.Context, q coordinator.ScoreQuery) (found []coordinator.ScoredMember, more bool, err error) {
	err = c.readSnapshot(ctx, q.Options, q.Key, message.ItemQuery{Scores: &q.Scores}, func(o coordinator.Options) (err error) {
		q.Options = o
		found, more, err = c.Sampler.ByScore(ctx, q)
		return err
	}, func(rd *wire.Reader) { found, more = readMembers(rd), rd.Bool() })
	return found, more, err
}

// Count counts the items of one committed version of a collection.
func (c Collections) Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (n uint64, err error) {
	err = c.readSnapshot(ctx, o, key, message.ItemQuery{Counts: []kv.ItemKind{kind}}, func(o coordinator.Options) (err error) {
		n, err = c.Sampler.Count(ctx, o, key, kind)
		return err
	}, func(rd *wire.Reader) { n = rd.Uvarint() })
	return n, err
}

// readSnapshot calls readQuorum. If the key changes between its reads, readSnapshot sends the equivalent query to the
// key's home, and passes the reply to decode.
func (c Collections) readSnapshot(
	ctx context.Context, o coordinator.Options, key kv.Key, query message.ItemQuery,
	readQuorum func(coordinator.Options) error, decode func(*wire.Reader),
) error {
	checked := o
	checked.Snapshot = new(coordinator.Snapshot)
	if err := readQuorum(checked); !message.IsChanged(err) {
		return err
	}
	if !c.hasHomes(key) { // a large value was replaced while it was fetched
		return readQuorum(o)
	}
	p := coordinator.Procedure{Options: coordinator.Options{Timeout: o.Timeout}, Key: key}
	rd, err := c.runAtHome(ctx, p, procItems, message.FetchRequest{Key: key, ItemQuery: &query}.Append(nil))
	if err != nil {
		return message.WithoutOutcome(err)
	}
	decode(rd)
	return rd.Close()
}

func (c Collections) hasHomes(key kv.Key) bool {
	b, err := c.BucketOf(key)
	return err == nil && b.HasHomes
}

// Clear is an atomic [coordinator.Coordinator.Clear]. If it removes only the key's value, that must be a number.
//
// It refuses to remove a large collection if the key's other data cannot be written again in the same step.
func (c Collections) Clear(ctx context.Context, m coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error) {
	if c.hasHomes(m.Key) {
		return c.clearAtHome(ctx, m, kinds)
	}
	return c.Coordinator.Clear(ctx, m, kinds...)
}

func (c Collections) clearAtHome(ctx context.Context, m coordinator.Mutation, kinds []kv.ItemKind) (int, error) {
	put, b, err := c.Admit(m.ToPut())
	if err == nil {
		err = put.CheckHome(&b, c.Defaults().N)
	}
	if err != nil {
		return 0, err
	}
	p, hasID := coordinator.Procedure{Options: m.Options, Key: m.Key}, !m.WriteID.IsZero()
	request := wire.AppendBool(nil, hasID)
	for _, kind := range kinds {
		request = append(request, byte(kind))
	}
	p.ID, p.First = m.WriteID, m.First
	rd, err := c.runAtHome(ctx, p, procClearKinds, request)
	if err != nil {
		return 0, err
	}
	return int(rd.Uvarint()), nil
}

// Delete removes a key's values and collections. It reports whether it removed anything, even if it then failed.
func (c Collections) Delete(ctx context.Context, t wholekey.Target) (removed bool, err error) {
	o, key, kinds := t.Options, t.Key, kv.CollectionKinds()
	if t.IsInDoubt && !c.hasHomes(key) {
		return c.deleteAgain(ctx, o, key)
	}
	if !o.AnyN || c.hasHomes(key) { // the precondition can miss items that only one replica has
		done, err := c.Mutate(ctx, coordinator.Mutation{
			Options: o, Key: key, Precondition: coordinator.PreconditionNoItems, Ops: []coordinator.Op{{Verb: coordinator.VerbRemove}},
		})
		if !proto.HasCode(err, kv.CodePrecondition) {
			return err == nil && done.Ops[0].Was, err
		}
	} else if present, ok := t.FreshKinds(); ok {
		kinds = slices.DeleteFunc(slices.Clone(present), func(kind kv.ItemKind) bool { return kind == 0 })
	}
	n, err := c.Clear(ctx, coordinator.Mutation{Options: o, Key: key}, append(kinds, 0)...)
	return n > 0, err
}

// deleteAgain clears each kind of data by itself. A collection whose items were removed on only one replica looks absent to
// the reads by which [Collections.Delete] skips it, and would reappear once that replica is down.
func (c Collections) deleteAgain(ctx context.Context, o coordinator.Options, key kv.Key) (removed bool, err error) {
	for _, kind := range append(kv.CollectionKinds(), 0) {
		n, err := c.Clear(ctx, coordinator.Mutation{Options: o, Key: key}, kind)
		if removed = removed || n > 0; err != nil {
			return removed, err
		}
	}
	return removed, nil
}

// The first byte of a reply to procItems or procClearKinds.
const (
	replyDone    = '+' // the result follows
	replyRefused = '!' // the code and the message of an error follow
)

// runAtHome sends procItems or procClearKinds, and returns a reader of the result.
func (c Collections) runAtHome(ctx context.Context, p coordinator.Procedure, name string, request []byte) (*wire.Reader, error) {
	p.Body = Procedure{Args: [][]byte{[]byte(name), request}}.Encode()
	reply, err := c.Run(ctx, p)
	switch {
	case err != nil:
		return nil, err
	case len(reply) == 0 || (reply[0] != replyDone && reply[0] != replyRefused):
		// A node of release 0.8 has completed an earlier attempt in several steps, and stored this reply.
		return wire.NewReader(nil), nil
	}
	if reply, _, _, err = DecodeResult(reply); err != nil {
		return nil, err
	}
	rd := wire.NewReader(reply)
	if rd.Byte() == replyRefused {
		return nil, &kv.Error{Code: kv.Code(rd.String(len(reply))), Outcome: kv.NotApplied, Message: string(rd.Rest())}
	}
	return rd, nil
}

// The following functions run at the key's home.

func (e *execution) runCollectionRequest(ctx context.Context, p Procedure) (reply []byte, failed bool, err error) {
	if string(p.Args[0]) == procItems {
		reply, err = e.readItems(ctx, p.Args[1])
	} else {
		reply, err = e.clearKinds(ctx, wire.NewReader(p.Args[1]))
	}
	// Only this refusal may be stored as a reply. After "too large", a node of release 0.8 goes on under the same write ID.
	if refusal, ok := errors.AsType[*kv.Error](err); ok && refusal.Code == kv.CodeNotNumber {
		return append(wire.AppendString([]byte{replyRefused}, string(refusal.Code)), refusal.Message...), true, nil
	}
	return append([]byte{replyDone}, reply...), err != nil, err
}

func (e *execution) readItems(ctx context.Context, request []byte) ([]byte, error) {
	req, err := message.DecodeFetchRequest(request)
	switch u := req.ItemQuery; {
	case err != nil || u == nil:
		return nil, cmp.Or(err, wire.ErrBadValue)
	case u.Scores != nil:
		found, more, err := e.buffer.ByScore(ctx, coordinator.ScoreQuery{Key: req.Key, Scores: *u.Scores})
		return wire.AppendBool(appendMembers(nil, found), more), err
	case len(u.Counts) > 0:
		n, err := e.buffer.Count(ctx, coordinator.Options{}, req.Key, u.Counts[0])
		return binary.AppendUvarint(nil, n), err
	default:
		got, err := e.buffer.Query(ctx, coordinator.Query{Key: req.Key, Ranges: u.Ranges})
		return appendPages(nil, &got), err
	}
}

func (e *execution) clearKinds(ctx context.Context, request *wire.Reader) ([]byte, error) {
	hasID, kinds := request.Bool(), make([]kv.ItemKind, 0, request.Len())
	for _, kind := range request.Rest() {
		kinds = append(kinds, kv.ItemKind(kind))
	}
	if len(kinds) == 0 {
		return nil, nil
	}
	if slices.Equal(kinds, []kv.ItemKind{0}) {
		if err := e.checkCounter(ctx); err != nil {
			return nil, err
		}
	}
	removed, err := e.buffer.Clear(ctx, coordinator.Mutation{Key: e.txn.Key}, kinds...)
	// Store the reply even if there was nothing to remove, so that a duplicate of the request spares later items.
	e.changed = hasID && removed == 0
	return binary.AppendUvarint(nil, uint64(removed)), err
}

// checkCounter returns an error if the key has a value, but no number.
func (e *execution) checkCounter(ctx context.Context) error {
	got, err := e.buffer.Query(ctx, coordinator.Query{Key: e.txn.Key})
	if err != nil {
		return err
	}
	values := []kv.Version{{Value: kv.Sibling{Inline: got.Own.Data}}}
	if !got.Own.Exists { // the buffer does not show older siblings that have outlived the latest value
		stored, err := e.txn.Open(ctx)
		if err != nil || stored.Siblings == 0 {
			return err
		}
		values, _ = coordinator.VisibleValues(bucket.Siblings, stored.Own, stored.Now.Time())
	}
	for _, v := range values {
		if _, err := kv.ParseNumber(string(v.Value.Inline)); err == nil {
			return nil
		}
	}
	return &kv.Error{Code: kv.CodeNotNumber, Message: "the key's value is not a number: read or delete it under /kv/"}
}

func appendPages(dst []byte, got *coordinator.QueryResult) []byte {
	dst = binary.AppendUvarint(wire.AppendBool(dst, got.Own.Exists), uint64(got.KeyExpiry))
	return wire.AppendList(dst, got.Pages, func(dst []byte, page coordinator.EntryPage) []byte {
		return wire.AppendList(wire.AppendString(dst, page.Next), page.Items, func(dst []byte, e coordinator.Entry) []byte {
			return wire.AppendBytes(wire.AppendString(wire.AppendString(dst, e.Name), e.NameTail), e.Data)
		})
	})
}

func readPages(rd *wire.Reader) (got coordinator.QueryResult) {
	readEntry := func() coordinator.Entry {
		return coordinator.Entry{Exists: true, Name: rd.String(rd.Len()), NameTail: rd.String(rd.Len()), Data: rd.Bytes(rd.Len())}
	}
	got.Own.Exists, got.KeyExpiry = rd.Bool(), int64(rd.Uvarint())
	got.Pages = wire.ReadList(rd, 1, message.MaxRanges, func() coordinator.EntryPage {
		return coordinator.EntryPage{Next: rd.String(rd.Len()), Items: wire.ReadList(rd, 1, coordinator.MaxRange, readEntry)}
	})
	return got
}

func appendMembers(dst []byte, members []coordinator.ScoredMember) []byte {
	return wire.AppendList(dst, members, func(dst []byte, m coordinator.ScoredMember) []byte {
		return kv.AppendNumber(wire.AppendString(wire.AppendString(dst, m.Name), m.NameTail), m.Score)
	})
}

func readMembers(rd *wire.Reader) []coordinator.ScoredMember {
	return wire.ReadList(rd, 1, coordinator.MaxRange, func() coordinator.ScoredMember {
		return coordinator.ScoredMember{Name: rd.String(rd.Len()), NameTail: rd.String(rd.Len()), Score: kv.ReadNumber(rd)}
	})
}
