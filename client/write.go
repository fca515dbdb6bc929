package client

import (
	"context"
	"errors"
	"net/http"

	"github.com/starling-kv/starling/kv"
)

// maxUpdateRounds limits how often [Client.Update] repeats its read and write.
const maxUpdateRounds = 16

// Put stores v under key. Without w.Context it overwrites the key: it reads the key
// itself and replaces every value that it finds, including values that the caller has
// never seen. [Client.GetOne] followed by Put therefore loses concurrent updates. To
// change a value based on its content, use [Client.Update].
//
// With the w.Context of an earlier [Client.Get], Put replaces only the values that this
// read returned. Values written since then stay as siblings.
func (c *Client) Put(ctx context.Context, key kv.Key, v Value, w Write) (Written, error) {
	w, err := c.withContext(ctx, "put", key, w)
	if err != nil && !IsNotFound(err) {
		return Written{}, err
	}
	return c.sendPut(ctx, key, v, w)
}

func (c *Client) sendPut(ctx context.Context, key kv.Key, v Value, w Write) (Written, error) {
	req := c.newWriteRequest("put", http.MethodPut, key, w)
	req.body = v.Data
	setHeader(req.header, "Content-Type", v.ContentType)
	for name, value := range v.Meta {
		req.header.Set(headerMeta+name, value)
	}
	return c.sendWrite(ctx, req)
}

// Delete removes the values of key that w.Context covers. Without w.Context it reads the key itself and
// removes every value that it finds, including values that the caller has never seen. If that read finds no
// value, the error satisfies [IsNotFound].
func (c *Client) Delete(ctx context.Context, key kv.Key, w Write) (Written, error) {
	w, err := c.withContext(ctx, "delete", key, w)
	if err != nil {
		return Written{}, err
	}
	return c.sendWrite(ctx, c.newWriteRequest("delete", http.MethodDelete, key, w))
}

// Update reads key, calls change with the result, and stores the returned value in place of the values that
// it read. If another client wrote in between, Update reads again and calls change again. Only the last
// result of change is stored, and only once.
//
// The check for concurrent writes is not a lock. Two concurrent updates may still leave siblings, which the
// next call of change receives and should merge.
//
// The new value has only the content type and metadata that change returns, and the TTL that w sets.
//
// If change returns an error, Update stops and returns that error unchanged.
func (c *Client) Update(ctx context.Context, key kv.Key, change func(Object) (Value, error), w Write) (Written, error) {
	w.Blind, w.Overwrite = false, false
	for round := 1; ; round++ {
		o, err := c.Get(ctx, key, w.readOptions())
		if err != nil && !IsNotFound(err) {
			return Written{}, err
		}
		w.Context, w.IfMatch, w.IfNoneMatch = o.Context, o.ETag, ""
		if err != nil {
			w.Context, w.IfMatch, w.IfNoneMatch = ContextOf(err), "", "*"
		}
		v, err := change(o)
		if err != nil {
			return Written{}, err
		}
		done, err := c.sendPut(ctx, key, v, w)
		if CodeOf(err) != kv.CodePrecondition || OutcomeOf(err) != kv.NotApplied || round == maxUpdateRounds {
			return done, err
		}
		if err := c.sleep(ctx, c.backoffDelay(attemptLog{attempts: round})); err != nil {
			return Written{}, &Error{Op: "put", Key: key, Outcome: kv.NotApplied, Err: err}
		}
	}
}

// withContext returns w with a causal context, which it reads from the cluster if w needs one. If the key has
// no value, it returns the context of the missing key along with the not-found error. Errors name the
// operation op.
func (c *Client) withContext(ctx context.Context, op string, key kv.Key, w Write) (Write, error) {
	if w.Context != "" || w.Blind || w.Overwrite || w.Exclusive || w.Items {
		return w, nil
	}
	s, err := c.Head(ctx, key, w.readOptions())
	if err == nil {
		w.Context = s.Context
		return w, nil
	}
	w.Context = ContextOf(err)
	if failed, ok := errors.AsType[*Error](err); ok { // report the failed read as a write that was never sent
		failed.Op, failed.Outcome, failed.WriteID = op, kv.NotApplied, w.WriteID
	}
	return w, err
}

// newWriteRequest builds the request for a write. It generates a write id unless w has one, and all attempts
// use that id.
func (c *Client) newWriteRequest(op, method string, key kv.Key, w Write) request {
	generated := w.WriteID.IsZero()
	if generated {
		w.WriteID = kv.NewWriteID(c.cfg.Now(), c.cfg.Random)
	}
	if w.Items && w.Timeout == 0 {
		w.Timeout = longTimeout
	}
	header := http.Header{}
	setHeader(header, headerContext, w.Context)
	setHeader(header, headerWriteID, w.WriteID.String())
	setHeader(header, "If-Match", w.IfMatch)
	setHeader(header, "If-None-Match", w.IfNoneMatch)
	return request{
		op: op, method: method, key: key, query: w.queryParams(), header: header,
		timeout: attemptTimeout(w.Timeout), writeID: w.WriteID, sendAttempt: generated && (w.Exclusive || w.Items),
	}
}

func (c *Client) sendWrite(ctx context.Context, req request) (Written, error) {
	res, err := c.do(ctx, req)
	if err != nil {
		return Written{}, err
	}
	return res.parseWritten(req), nil
}

func setHeader(h http.Header, name, value string) {
	if value != "" {
		h.Set(name, value)
	}
}
