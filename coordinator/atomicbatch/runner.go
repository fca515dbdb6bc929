package atomicbatch

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// maxReadBytes limits the reply to a batch of gets, and the documents that a batch of several patches reads.
const maxReadBytes = 8 << 20

var errReadsTooMuch = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: fmt.Sprintf("an atomic batch may read or patch at most %d MiB: name fewer keys", maxReadBytes>>20),
}

// No further batch joins a commit that would then exceed these numbers of keys, or of bytes in requests and replies.
const (
	maxSharedKeys  = 256
	maxSharedBytes = 256 << 10
)

// Runner runs batches at the home of their keys.
type Runner struct {
	// Next runs all other procedures. If it is nil, they are refused.
	Next coordinator.Runner
}

// Run implements [coordinator.Runner]. Batches that have queued up share a commit, as long as none uses a key that an
// earlier one has changed. That key's new ETag is unknown before the commit.
func (r Runner) Run(ctx context.Context, t *coordinator.Txn, bodies [][]byte) (replies [][]byte, err error) {
	if i := slices.IndexFunc(bodies, func(b []byte) bool { return isBatch(b) != isBatch(bodies[0]) }); i >= 0 {
		bodies = bodies[:i]
	}
	if !isBatch(bodies[0]) && r.Next != nil {
		return r.Next.Run(ctx, t, bodies)
	}
	if !isBatch(bodies[0]) {
		return nil, message.BadRequest("this node cannot run the procedure")
	}
	c := commit{txn: t}
	for i, body := range bodies {
		b, err := decodeBatch(body)
		if i > 0 && !c.hasRoomFor(b.requests, b.size) {
			break
		}
		if err == nil {
			err = c.addBatch(ctx, &b)
		}
		if err != nil {
			return nil, err
		}
	}
	if err := c.storeChanges(ctx); err != nil {
		return nil, err
	}
	c.appendDocuments(ctx)
	return c.replies, nil
}

// commit collects the changes and replies of the batches that are stored together.
type commit struct {
	txn         *coordinator.Txn
	changes     []coordinator.Change
	replies     [][]byte
	wanted      []wantedDocument
	keys, bytes int
}

func (c *commit) hasRoomFor(requests []Request, size int) bool {
	isChanged := func(r Request) bool {
		return slices.ContainsFunc(c.changes, func(change coordinator.Change) bool { return change.Key == r.Key })
	}
	return c.keys+len(requests) <= maxSharedKeys && c.bytes+size <= maxSharedBytes && !slices.ContainsFunc(requests, isChanged)
}

func (c *commit) addBatch(ctx context.Context, b *receivedBatch) (err error) {
	var reply, stored []byte // a read is safe to repeat, so its reply need not be stored
	if b.requests[0].Verb == Get {
		reply, err = c.readKeys(ctx, b.requests)
	} else {
		reply, err = c.writeKeys(ctx, b)
		stored = reply
	}
	c.replies, c.txn.Replies = append(c.replies, reply), append(c.txn.Replies, stored)
	c.keys, c.bytes = c.keys+len(b.requests), c.bytes+b.size+len(reply)
	return err
}

// readKey returns the values and the state of a key.
func (c *commit) readKey(
	ctx context.Context, key kv.Key, withData bool,
) (got coordinator.GetResult, state coordinator.KeyState, err error) {
	t, err := c.txn.At(key)
	if err != nil {
		return got, state, err
	}
	state, err = t.Open(ctx) // also ensures that the transaction's time is later than the key's data
	if err != nil {
		return got, state, err
	}
	got, err = t.Get(ctx, coordinator.Get{NoValues: !withData})
	return got, state, err
}

func (c *commit) readKeys(ctx context.Context, requests []Request) (reply []byte, err error) {
	for i := range requests {
		got, _, err := c.readKey(ctx, requests[i].Key, true)
		if err != nil {
			return nil, err
		}
		if reply = appendResult(reply, &got); len(reply) > maxReadBytes {
			return nil, errReadsTooMuch
		}
	}
	return reply, nil
}

// writeKeys adds the changes of a batch to the commit if all its conditions hold, and all its patches apply.
func (c *commit) writeKeys(ctx context.Context, b *receivedBatch) (reply []byte, err error) {
	var failed []int
	var changes []coordinator.Change
	v, patchedBytes := verdict{checksum: b.checksum}, 0
	for i := range b.requests {
		r := &b.requests[i]
		if r.Verb == Patch && patchedBytes > maxReadBytes {
			return nil, errReadsTooMuch
		}
		got, state, err := c.readKey(ctx, r.Key, r.Verb == Patch && v.refusal == patchAllowed)
		if err != nil {
			return nil, err
		}
		if r.failsOn(&got, &state) {
			failed = append(failed, i)
		}
		if r.Verb == Check || v.refusal != patchAllowed {
			continue
		}
		change, refusal := r.planChange(got.Values, &state, b.patches)
		if v.refusal = refusal; refusal != patchAllowed {
			v.failed = []int{i}
		} else if changes = append(changes, change); r.Verb == Patch {
			patchedBytes += max(len(change.Ops[0].Value), countBytes(got.Values))
		}
	}
	if len(failed) > 0 {
		v.failed, v.refusal = failed, patchAllowed
	}
	if len(v.failed) == 0 {
		c.changes, c.bytes = append(c.changes, changes...), c.bytes+patchedBytes
		if b.patches.ReturnsDocument {
			c.wanted = append(c.wanted, wantedDocument{reply: len(c.replies), key: b.requests[0].Key})
		}
	}
	return v.encode(slices.ContainsFunc(b.requests, isPatch)), nil
}

// failsOn reports whether a key fails the request's condition, or has items that its delete would leave behind.
func (r *Request) failsOn(got *coordinator.GetResult, state *coordinator.KeyState) bool {
	isIncomplete := r.deletesKey() && slices.ContainsFunc(state.Kinds, isCollection)
	return isIncomplete || r.Condition.DescribeFailure(got.ETag, len(got.Values) > 0) != ""
}

func countBytes(values []coordinator.Value) (n int) {
	for _, v := range values {
		n += len(v.Data)
	}
	return n
}

// planChange returns the change that a put, delete or patch makes to a key with the given values.
func (r *Request) planChange(values []coordinator.Value, state *coordinator.KeyState, o PatchOptions) (coordinator.Change, patchRefusal) {
	own, op, refusal := state.Own.Conclude(state.Now), r.toOp(state.Now, len(values) > 0), patchAllowed
	if r.Verb == Patch {
		op, refusal = r.applyPatch(values, o)
	}
	change := coordinator.Change{Key: r.Key, Ops: []kv.Op{op}, Expiry: own.ValueEnd()}
	switch {
	case r.Verb == Patch && len(values) > 0:
		change.Ops = keepAllExpiries(op, own, state)
	case len(state.Kinds) > 0 && (own.End() != 0 || own.Told() != 0):
		change.Ops = keepExpiry(op, own.End(), state)
	}
	return change, refusal
}

func isCollection(kind kv.ItemKind) bool { return slices.Contains(kv.CollectionKinds(), kind) }

// keepExpiry returns op, and what lets the key's collections keep the expiry end. Only a value without a TTL removes that.
func keepExpiry(op kv.Op, end int64, state *coordinator.KeyState) []kv.Op {
	if op.Verb == kv.VerbSet {
		op.Ends = kv.Author{Stamp: state.Now, TTL: state.TTL}.ChooseEnd(&op)
		if op.Ends == 0 || !state.MarksTTL {
			return []kv.Op{op}
		}
	}
	if end != 0 {
		end = max(end, op.Ends)
	}
	return []kv.Op{op, {Verb: kv.VerbExpire, Ends: end}}
}

func (r *Request) toOp(now kv.HLC, hasValue bool) kv.Op {
	if r.Verb == Delete {
		return kv.Op{Verb: kv.VerbRemove, Force: hasValue} // Force also covers a sibling that has outlived the latest value
	}
	op := kv.Op{Verb: kv.VerbSet, Value: r.Value, ContentType: r.ContentType, Meta: r.Meta}
	if r.TTL != 0 {
		op.Ends = now.Time().Add(r.TTL).UnixMilli()
	}
	return op
}

func (c *commit) storeChanges(ctx context.Context) error {
	switch {
	case len(c.changes) == 0: // the home still confirms the reads, and stores the replies
		return nil
	case len(c.changes) == 1 && c.changes[0].Key == c.txn.Key: // the key may have no group
		return c.txn.Mutate(ctx, c.changes[0].Ops, coordinator.ReadSet{Expiry: c.changes[0].Expiry})
	}
	return c.txn.MutateAll(ctx, c.changes)
}
