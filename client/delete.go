package client

import (
	"context"
	"errors"
	"net/http"
	"strings"

	"github.com/starling-kv/starling/kv"
)

const opDelete = "delete"

// Delete removes the values of key that w.Context covers. Without w.Context it removes all values, including
// those that the caller has never seen. That is atomic in a linearizable bucket. If the key has no value, the
// error satisfies [IsNotFound], unless an earlier attempt may have removed it.
//
// Only [Write.Items] also removes the key's collections. If one remains, the error has the code [kv.CodeWrongKind], although the
// values are gone. A delete with w.Context or w.IfMatch is meant only for values, and just reports collections in [Written.Holds].
func (c *Client) Delete(ctx context.Context, key kv.Key, w Write) (Written, error) {
	done, err := c.deleteValues(ctx, key, w)
	if err != nil || done.Holds == "" || w.Context != "" || w.IfMatch != "" {
		return done, err
	}
	return done, newRemainderError(key, done.WriteID, done.Holds)
}

// newRemainderError returns the error for a delete that has removed the values of key, but has left the collections in holds.
func newRemainderError(key kv.Key, id kv.WriteID, holds string) error {
	return &Error{Op: opDelete, Key: key, Attempts: 1, Outcome: kv.Unknown, WriteID: id, Err: &kv.Error{
		Code: kv.CodeWrongKind, Outcome: kv.Unknown,
		Message: "the key has no value now, but it still has a " + strings.ReplaceAll(holds, ", ", " and a ") +
			"; to delete the whole key, delete it on its own with the option items",
	}}
}

func (c *Client) deleteValues(ctx context.Context, key kv.Key, w Write) (Written, error) {
	if err := w.rejectKeepTTL(opDelete, key); err != nil {
		return Written{}, err
	}
	if !w.needsContext() {
		return c.sendWrite(ctx, c.newDeleteRequest(key, w))
	}
	readsFirst := w.readsBeforeDelete()
	if !readsFirst {
		if done, err := c.deleteExisting(ctx, key, w); !isLeftToRead(err) {
			return done, err
		}
	}
	w, err := c.withContext(ctx, opDelete, key, w)
	if IsNotFound(err) && readsFirst && !w.WriteID.IsZero() { // only the cluster knows whether this ID has emptied the key
		if done, err := c.deleteExisting(ctx, key, w); !isLeftToRead(err) {
			return done, err
		}
	}
	if err != nil {
		return Written{}, err
	}
	w.Overwrite = true // the context alone would spare a value that was written since the read
	if w.hasETag() {
		w.Context = ""
	}
	return c.sendWrite(ctx, c.newDeleteRequest(key, w))
}

// readsBeforeDelete reports whether the options need a separate read. A node checks a condition on a
// majority, whatever R says, and below a majority only a context is sure to remove what a read can see.
func (w Write) readsBeforeDelete() bool {
	return w.R != "" || w.Sloppy || w.IfNoneMatch != "" || (w.W != "" && w.W != "quorum" && w.W != "all")
}

// deleteExisting removes the key's values in one request. Its condition keeps a key without a value
// unchanged, with its expiry. A node recognizes the retry of an applied write before it checks the condition.
func (c *Client) deleteExisting(ctx context.Context, key kv.Key, w Write) (Written, error) {
	w.Overwrite = true
	req := c.newDeleteRequest(key, w)
	if w.IfMatch != "" {
		return c.sendWrite(ctx, req)
	}
	req.hasFallback = true
	req.header.set("If-Match", "*")
	done, err := c.sendWrite(ctx, req)
	refused, ok := errors.AsType[*Error](err)
	if !ok || CodeOf(err) != kv.CodePrecondition || refused.Outcome != kv.Unknown {
		return done, err
	}
	// A refusal records no write ID, so an attempt that is still on its way could remove the key's next value.
	// An unconditional delete under the same ID prevents that.
	w.WriteID = refused.WriteID
	done, err = c.sendWrite(ctx, c.newDeleteRequest(key, w))
	if failed, ok := errors.AsType[*Error](err); ok && CodeOf(err) != kv.CodePrecondition {
		failed.setOutcome(kv.Unknown)
	}
	return done, err
}

// isLeftToRead reports whether a read must decide after [Client.deleteExisting] has failed. It tells a missing
// key from a failed condition, and the bucket's own quorums may need no majority.
func isLeftToRead(err error) bool {
	return OutcomeOf(err) == kv.NotApplied && (CodeOf(err) == kv.CodePrecondition || isShortfall(err))
}

// isShortfall reports whether too few replicas have replied to a node.
func isShortfall(err error) bool {
	return CodeOf(err) == kv.CodeQuorumUnreached || CodeOf(err) == kv.CodeTimeout
}

func (c *Client) newDeleteRequest(key kv.Key, w Write) request {
	return c.newWriteRequest(opDelete, http.MethodDelete, key, w)
}
