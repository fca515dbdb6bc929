package atomicbatch

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// maxReadBytes limits the reply to a batch of gets.
const maxReadBytes = 8 << 20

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
		requests, err := decodeRequests(body)
		if i > 0 && !c.hasRoomFor(requests, len(body)) {
			break
		}
		if err == nil {
			err = c.addBatch(ctx, requests, body)
		}
		if err != nil {
			return nil, err
		}
	}
	return c.replies, c.storeChanges(ctx)
}

// commit collects the changes and replies of the batches that are stored together.
type commit struct {
	txn         *coordinator.Txn
	changes     []coordinator.Change
	replies     [][]byte
	keys, bytes int
}

func (c *commit) hasRoomFor(requests []Request, size int) bool {
	isChanged := func(r Request) bool {
		return slices.ContainsFunc(c.changes, func(change coordinator.Change) bool { return change.Key == r.Key })
	}
	return c.keys+len(requests) <= maxSharedKeys && c.bytes+size <= maxSharedBytes && !slices.ContainsFunc(requests, isChanged)
}

func (c *commit) addBatch(ctx context.Context, requests []Request, body []byte) (err error) {
	var reply, stored []byte // a read is safe to repeat, so its reply need not be stored
	if requests[0].Verb == Get {
		reply, err = c.readKeys(ctx, requests)
	} else {
		reply, err = c.writeKeys(ctx, requests, body)
		stored = reply
	}
	c.replies, c.txn.Replies = append(c.replies, reply), append(c.txn.Replies, stored)
	c.keys, c.bytes = c.keys+len(requests), c.bytes+len(body)+len(reply)
	return err
}

// readKey returns the values and the state of a request's key.
func (c *commit) readKey(ctx context.Context, r *Request) (got coordinator.GetResult, state coordinator.KeyState, err error) {
	t, err := c.txn.At(r.Key)
	if err != nil {
		return got, state, err
	}
	state, err = t.Open(ctx) // also ensures that the transaction's time is later than the key's data
	if err != nil {
		return got, state, err
	}
	got, err = t.Get(ctx, coordinator.Get{NoValues: r.Verb != Get})
	return got, state, err
}

func (c *commit) readKeys(ctx context.Context, requests []Request) (reply []byte, err error) {
	for i := range requests {
		got, _, err := c.readKey(ctx, &requests[i])
		if err != nil {
			return nil, err
		}
		if reply = appendResult(reply, &got); len(reply) > maxReadBytes {
			return nil, &kv.Error{
				Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
				Message: fmt.Sprintf("an atomic batch may read at most %d MiB: read fewer keys", maxReadBytes>>20),
			}
		}
	}
	return reply, nil
}

// writeKeys adds the changes of a batch to the commit if all its conditions hold.
func (c *commit) writeKeys(ctx context.Context, requests []Request, body []byte) (reply []byte, err error) {
	var failed []int
	var changes []coordinator.Change
	for i := range requests {
		r := &requests[i]
		got, state, err := c.readKey(ctx, r)
		if err != nil {
			return nil, err
		}
		isIncomplete := r.deletesKey() && slices.ContainsFunc(state.Kinds, isCollection)
		if isIncomplete || r.Condition.DescribeFailure(got.ETag, len(got.Values) > 0) != "" {
			failed = append(failed, i)
		}
		if r.Verb != Check {
			own, ops := state.Own.Conclude(state.Now), []kv.Op{r.toOp(c.txn.Options.At, len(got.Values) > 0)}
			if len(state.Kinds) > 0 && (own.End() != 0 || own.Told() != 0) {
				ops = keepExpiry(ops[0], own.End(), &state)
			}
			changes = append(changes, coordinator.Change{Key: r.Key, Ops: ops, Expiry: own.ValueEnd()})
		}
	}
	if len(failed) == 0 {
		c.changes = append(c.changes, changes...)
	}
	return encodeVerdict(body, failed), nil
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
