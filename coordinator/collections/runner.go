package collections

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// No further request joins a commit once the replies have this size, or the earlier requests have taken this long.
const (
	maxSharedBytes = 256 << 10
	maxSharedTime  = 500 * time.Millisecond
)

// Runner serves the requests of a [Store] or [Copier] at the home of their key.
type Runner struct {
	// Next runs all other procedures. If it is nil, they are refused.
	Next coordinator.Runner
}

// Run implements [coordinator.Runner]. Requests that have queued up share a commit, up to the first that changes the key.
func (r Runner) Run(ctx context.Context, t *coordinator.Txn, bodies [][]byte) ([][]byte, error) {
	isOwn := isRequest(bodies[0])
	if i := slices.IndexFunc(bodies, func(b []byte) bool { return isRequest(b) != isOwn }); i >= 0 {
		bodies = bodies[:i]
	}
	switch {
	case isOwn:
		return (&execution{txn: t, buffer: txn.New(t, t.Key, t.Clock)}).runAll(ctx, bodies)
	case r.Next == nil:
		return nil, message.BadRequest("this node cannot run the procedure")
	}
	return r.Next.Run(ctx, t, bodies)
}

// execution is the state of the requests that share one commit.
type execution struct {
	txn    *coordinator.Txn
	buffer *txn.WriteBuffer

	keepsReply bool // the reply to the current request must be stored for retries, even if the key is unchanged
	addsData   bool // the commit needs free space
}

func (e *execution) runAll(ctx context.Context, bodies [][]byte) (replies [][]byte, err error) {
	begun, size := time.Now(), 0
	for i, body := range bodies {
		e.keepsReply = false
		reply, err := e.runRequest(ctx, body)
		if err != nil && i == 0 {
			return nil, err
		}
		if err != nil { // the request comes first in the next commit, which reports the error
			e.buffer.Rollback()
			break
		}
		var kept []byte
		changed := e.buffer.Savepoint()
		if changed || e.keepsReply || e.txn.IsRetry(i) {
			kept = appendAcks(reply, 0)
		}
		replies, e.txn.Replies = append(replies, reply), append(e.txn.Replies, kept)
		if size += len(kept); changed || size > maxSharedBytes || time.Since(begun) > maxSharedTime {
			break
		}
	}
	e.txn.Drains = !e.addsData
	err = e.buffer.Commit(ctx)
	for i := range replies {
		replies[i] = appendAcks(replies[i], e.txn.Acked)
	}
	return replies, err
}

func (e *execution) runRequest(ctx context.Context, body []byte) (reply []byte, err error) {
	name, args, err := decodeRequest(body)
	switch {
	case err != nil:
		return nil, err
	case name == procItems:
		reply, err = e.readItems(ctx, args[0])
	case name == procClearKinds:
		reply, err = e.clearKinds(ctx, wire.NewReader(args[0]))
	case len(args) != 3:
		return nil, wire.ErrBadValue
	case name == procRead:
		return e.readPart(ctx, args[1], args[2])
	default:
		return e.writePart(ctx, string(args[1]), args[2])
	}
	// Only this refusal may be stored as a reply. After "too large", a node of release 0.8 goes on under the same write ID.
	if refusal, ok := errors.AsType[*kv.Error](err); ok && refusal.Code == kv.CodeNotNumber {
		return append(wire.AppendString([]byte{replyRefused}, string(refusal.Code)), refusal.Message...), nil
	}
	return append([]byte{replyDone}, reply...), err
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
	e.keepsReply = hasID && removed == 0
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
