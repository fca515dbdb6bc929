package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Key identifies a value by its bucket and a name, which may contain any bytes.
type Key = kv.Key

// MaxValue is the size in bytes of the largest value that a cluster can be configured to accept. The default
// limit is 4 MiB.
const MaxValue = 16 << 20

// Value is the data stored under a key, with its content type and metadata.
type Value struct {
	Data        []byte
	ContentType string
	// Meta is user-defined metadata. Reads return the names in lower case.
	Meta map[string]string
}

// Reader returns a reader for v.Data.
func (v Value) Reader() *bytes.Reader { return bytes.NewReader(v.Data) }

// Sibling is one version of a key's value, as returned by a read.
type Sibling struct {
	Value

	Dot      string    // identifies the write that stored this sibling; empty if the key has a single value
	Checksum string    // checksum of Data, in the form xxh64:<16 hexadecimal digits>
	Modified time.Time // time of the write, by the coordinating replica's clock; zero if not reported
	Expires  time.Time // expiry time; zero if the value never expires or the time was not reported
	// ContentEncoding is the encoding that Data was stored with, such as "gzip".
	ContentEncoding string
}

// Object is the result of reading a key.
type Object struct {
	// Siblings holds the key's value, or several values if they were written concurrently. It is empty only
	// when [Client.Update] or an [Event] reports a key without a value.
	Siblings []Sibling
	// Context is the causal context of this read. Pass it as [Write.Context] to replace exactly these values.
	Context string
	ETag    string
}

// satisfies reports whether the key meets both conditions. An empty one always holds.
func (o Object) satisfies(ifMatch, ifNoneMatch string) bool {
	return (ifMatch == "" || o.matches(ifMatch)) && !o.matches(ifNoneMatch)
}

// matches reports whether the key has a value, and tags is "*" or lists its ETag.
func (o Object) matches(tags string) bool {
	return len(o.Siblings) > 0 && (tags == "*" || (o.ETag != "" && strings.Contains(tags, o.ETag)))
}

// formatExpiry returns when the last sibling expires, as the parameter expires.
func (o Object) formatExpiry() string {
	var last time.Time
	for _, s := range o.Siblings {
		if s.Expires.IsZero() {
			return "never"
		}
		if s.Expires.After(last) {
			last = s.Expires
		}
	}
	return last.UTC().Format(time.RFC3339Nano)
}

// Summary describes a key without its data. It is the result of [Client.Head].
type Summary struct {
	Siblings int
	// Length and the following fields up to Expires describe the key's value. They are zero if the key has
	// several siblings.
	Length      int64
	ContentType string
	Meta        map[string]string
	Checksum    string
	Modified    time.Time
	Expires     time.Time // expiry time; zero if the value never expires
	Context     string
	ETag        string
}

// Written is the result of a successful write.
type Written struct {
	// Context is the causal context that covers this write and the values that it replaced. Pass it to the
	// next read or write of the key.
	Context string
	// Siblings is the number of values that the key has now. More than one after a put, or any after a
	// delete, means that another client wrote concurrently.
	Siblings int
	WriteID  kv.WriteID
	ETag     string
	// Holds names the collections that [Client.Delete] has left, such as "set, hash". [Write.Items] deletes them too.
	Holds string
}

// ErrSiblings is wrapped by the error that [Client.GetOne] returns for a key with several values.
var ErrSiblings = errors.New("concurrent writes left several values: use Get to read all, or GetMerged or Update to merge them")

// Get returns the value of key, or all its siblings if there are several. If the key has no value, the error
// satisfies [IsNotFound].
func (c *Client) Get(ctx context.Context, key kv.Key, r Read) (Object, error) {
	res, err := c.do(ctx, newReadRequest("get", http.MethodGet, key, r))
	if err != nil {
		return Object{}, err
	}
	o, err := res.parseObject()
	if err != nil {
		return Object{}, &Error{Op: "get", Key: key, Attempts: 1, Err: err}
	}
	return o, nil
}

// Head returns the metadata and causal context of key, without the data. If the key has no value, the error
// satisfies [IsNotFound].
func (c *Client) Head(ctx context.Context, key kv.Key, r Read) (Summary, error) {
	res, err := c.do(ctx, newReadRequest("head", http.MethodHead, key, r))
	if err != nil {
		return Summary{}, err
	}
	s := res.parseSummary()
	if res.status != http.StatusMultipleChoices || s.Siblings > 1 {
		return s, nil
	}
	o, err := c.Get(ctx, key, r) // the metadata is too large for headers, so only a body has it
	if s = (Summary{Siblings: len(o.Siblings), Context: o.Context, ETag: o.ETag}); s.Siblings == 1 {
		v := o.Siblings[0]
		s.Length, s.ContentType, s.Meta = int64(len(v.Data)), v.ContentType, v.Meta
		s.Checksum, s.Modified, s.Expires = v.Checksum, v.Modified, v.Expires
	}
	return s, err
}

func newReadRequest(op, method string, key kv.Key, r Read) request {
	h := header{{"Accept", typeJSON}} // affects only responses with several siblings; a single value is returned as stored
	h.setIfGiven(headerContext, r.Context)
	return request{op: op, method: method, key: key, query: r.queryParams(), header: h, timeout: attemptTimeout(r.Timeout)}
}

// GetOne returns the only value of key. If the key has several values, the error wraps [ErrSiblings]. If it
// has none, the error satisfies [IsNotFound].
func (c *Client) GetOne(ctx context.Context, key Key, r Read) (Sibling, error) {
	o, err := c.Get(ctx, key, r)
	switch {
	case err != nil:
		return Sibling{}, err
	case len(o.Siblings) != 1:
		return Sibling{}, &Error{Op: "get", Key: key, Attempts: 1, Err: fmt.Errorf("%d siblings: %w", len(o.Siblings), ErrSiblings)}
	}
	return o.Siblings[0], nil
}

// GetMerged returns the value of key. If the key has several values, it calls merge and returns its result
// and error unchanged. The merged value is not stored; use [Client.Update] for that.
func (c *Client) GetMerged(ctx context.Context, key Key, merge func([]Sibling) (Value, error), r Read) (Value, error) {
	o, err := c.Get(ctx, key, r)
	switch {
	case err != nil:
		return Value{}, err
	case len(o.Siblings) != 1:
		return merge(o.Siblings)
	}
	return o.Siblings[0].Value, nil
}

// ReadValue reads r until EOF and returns the data as a Value. The data is held in memory, so that a write
// can be retried. It returns an error if r has more than [MaxValue] bytes.
func ReadValue(r io.Reader) (Value, error) {
	data, err := io.ReadAll(io.LimitReader(r, MaxValue+1))
	switch {
	case err != nil:
		return Value{}, fmt.Errorf("read the value: %w", err)
	case len(data) > MaxValue:
		return Value{}, fmt.Errorf("the value is larger than %d bytes: store it in parts", MaxValue)
	}
	return Value{Data: data}, nil
}

// maxUpdateRounds limits how many times [Client.Update] reads and writes again after a concurrent change.
const maxUpdateRounds = 16

// Put stores v under key. Without w.Context it overwrites the key: it reads the key
// itself and replaces every value that it finds, including values that the caller has
// never seen. [Client.GetOne] followed by Put therefore loses concurrent updates. To
// change a value based on its content, use [Client.Update].
//
// With the w.Context of an earlier [Client.Get], Put replaces only the values that this
// read returned. Values written since then stay as siblings.
func (c *Client) Put(ctx context.Context, key kv.Key, v Value, w Write) (Written, error) {
	w.Blind = w.Blind || w.hasETag() || w.IfNoneMatch == "*" // the condition selects the values to replace
	w, err := c.withContext(ctx, "put", key, w)
	if err != nil && !IsNotFound(err) {
		return Written{}, err
	}
	return c.sendWrite(ctx, c.newPutRequest(key, v, w))
}

func (c *Client) newPutRequest(key kv.Key, v Value, w Write) request {
	req := c.newWriteRequest("put", http.MethodPut, key, w)
	req.body = v.Data
	req.header.setIfGiven("Content-Type", v.ContentType)
	for name, value := range v.Meta {
		req.header.set(http.CanonicalHeaderKey(headerMeta+name), value)
	}
	return req
}

// Update reads key, calls change with the result, and stores the returned value in place of the values that
// it read. If another client wrote in between, Update reads again and calls change again. Only the last
// result of change is stored, and only once.
//
// The check for concurrent writes is not a lock. Two concurrent updates may still leave siblings, which the
// next call of change receives and should merge.
//
// The new value has only the content type and metadata that change returns. It keeps the key's expiry time, or
// its lack of one, unless w sets a TTL. To remove an expiry, use [Client.Expire].
//
// Update creates a key that has no value, even if another client has just deleted it. With w.IfMatch set to
// "*", it returns an error that satisfies [IsNotFound] instead. Any other condition in w that the key does not
// satisfy fails with the code [kv.CodePrecondition].
//
// If change returns an error, Update stops and returns that error unchanged.
func (c *Client) Update(ctx context.Context, key kv.Key, change func(Object) (Value, error), w Write) (Written, error) {
	w.Blind, w.Overwrite = false, false
	ifMatch, ifNoneMatch := w.IfMatch, w.IfNoneMatch
	for round := 1; ; round++ {
		o, err := c.Get(ctx, key, w.readOptions())
		if err != nil && (!IsNotFound(err) || ifMatch == "*") {
			return Written{}, err
		}
		if !o.satisfies(ifMatch, ifNoneMatch) {
			failed := &kv.Error{Code: kv.CodePrecondition, Outcome: kv.NotApplied, Message: "the key does not satisfy IfMatch or IfNoneMatch"}
			return Written{}, &Error{Op: "put", Key: key, Outcome: kv.NotApplied, Err: failed}
		}
		w.Context, w.IfMatch, w.IfNoneMatch = o.Context, o.ETag, ""
		if err != nil {
			w.Context, w.IfMatch, w.IfNoneMatch = ContextOf(err), "", "*"
		}
		v, err := change(o)
		if err != nil {
			return Written{}, err
		}
		done, err := c.sendWrite(ctx, c.newUpdateRequest(key, o, v, w, ifNoneMatch == "*"))
		if CodeOf(err) != kv.CodePrecondition || OutcomeOf(err) != kv.NotApplied || round == maxUpdateRounds {
			return done, err
		}
		if err := c.sleep(ctx, c.backoffDelay(&attemptLog{attempts: round})); err != nil {
			return Written{}, &Error{Op: "put", Key: key, Outcome: kv.NotApplied, Err: err}
		}
	}
}

// newUpdateRequest builds the put that replaces old with v. If the key has no value, the put is exclusive only if the caller
// of [Client.Update] has asked for that, because some buckets refuse exclusive writes.
func (c *Client) newUpdateRequest(key kv.Key, old Object, v Value, w Write, mustCreate bool) request {
	req := c.newPutRequest(key, v, w)
	if w.IfNoneMatch == "*" && !mustCreate && !w.Exclusive {
		req.query.Set("exclusive", "false")
	}
	if (w.KeepTTL || w.TTL == 0) && len(old.Siblings) > 0 {
		req.query.Del("ttl")
		req.query.Set("expires", old.formatExpiry())
	}
	return req
}

// withContext returns w with a causal context, which it reads from the cluster if w needs one. If the key has
// no value, it returns the context of the missing key along with the not-found error. The argument op names
// the operation in errors.
func (c *Client) withContext(ctx context.Context, op string, key kv.Key, w Write) (Write, error) {
	if err := w.rejectKeepTTL(op, key); err != nil || !w.needsContext() {
		return w, err
	}
	req := newReadRequest("head", http.MethodHead, key, w.readOptions())
	if op == opDelete && w.IfMatch == "" {
		req.header.set("Prefer", "handling=strict") // a key with only collections must not pass for a missing one
	}
	res, err := c.do(ctx, req)
	if err == nil {
		w.Context = res.header.get(headerContext)
		return w, nil
	}
	w.Context = ContextOf(err)
	// The caller asked for a write, and the read that prepares it has failed. Report that as a failure of the
	// write, which was certainly not applied.
	if failed, ok := errors.AsType[*Error](err); ok {
		failed.Op, failed.Outcome, failed.WriteID = op, kv.NotApplied, w.WriteID
	}
	return w, err
}

// needsContext reports whether the caller has left it to the client which values the write replaces.
func (w Write) needsContext() bool {
	return w.Context == "" && !w.Blind && !w.Overwrite && !w.Exclusive && !w.Items
}

// hasETag reports whether the write is a compare-and-swap. The client must not add a context to it, because the cluster would then
// accept it in buckets where several such writes can succeed.
func (w Write) hasETag() bool { return w.IfMatch != "" && w.IfMatch != "*" }

func (w Write) rejectKeepTTL(op string, key kv.Key) error {
	if w.KeepTTL {
		return &Error{Op: op, Key: key, Outcome: kv.NotApplied, Err: errors.New("KeepTTL applies only to Update: use that, or set TTL")}
	}
	return nil
}

// newWriteRequest builds the request for a write. Unless w has a write id, the first attempt generates one.
// All attempts use that id, so that the cluster recognizes retries.
func (c *Client) newWriteRequest(op, method string, key kv.Key, w Write) request {
	generated := w.WriteID.IsZero()
	if w.Items && w.Timeout == 0 {
		w.Timeout = longTimeout
	}
	h := make(header, 0, 4)
	h.setIfGiven(headerContext, w.Context)
	if !generated {
		h.set(headerWriteID, w.WriteID.String())
	}
	h.setIfGiven("If-Match", w.IfMatch)
	h.setIfGiven("If-None-Match", w.IfNoneMatch)
	return request{
		op: op, method: method, key: key, query: w.queryParams(), header: h,
		timeout: attemptTimeout(w.Timeout), writeID: w.WriteID, hasOwnID: generated, sendAttempt: generated,
	}
}

func (c *Client) sendWrite(ctx context.Context, req request) (Written, error) {
	res, err := c.do(ctx, req)
	if err != nil {
		return Written{}, err
	}
	return res.parseWritten(req.method), nil
}
