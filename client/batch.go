package client

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

const batchPath = "/batch"

// BatchOp is the operation of a [BatchRequest].
type BatchOp string

// The operations in a batch.
const (
	BatchGet    BatchOp = "get"
	BatchPut    BatchOp = "put"
	BatchDelete BatchOp = "delete"
	BatchPatch  BatchOp = "patch" // applies a JSON merge patch, in an atomic batch
	BatchCheck  BatchOp = "check" // only tests its condition, in an atomic batch
)

// BatchRequest is one request of [Client.Batch]. Unlike [Client.Put], a write does not read its key first: it replaces only
// the values that Context, IfMatch or Overwrite selects.
type BatchRequest struct {
	Op  BatchOp
	Key Key
	// Value and ContentEncoding are what a put stores. For a patch, Value.Data is the patch.
	Value           Value
	ContentEncoding string
	// The remaining fields have the same meaning as in [Write]. An atomic batch takes no Context and no WriteID.
	TTL                  time.Duration
	Context              string
	Overwrite, Create    bool
	IfMatch, IfNoneMatch string
	WriteID              kv.WriteID
}

// Batch holds the options for [Client.Batch].
type Batch struct {
	// Atomic makes the batch succeed or fail as a whole. Its keys must form one key group in a linearizable bucket, and it
	// must have either only gets or none.
	Atomic bool
	// The remaining fields have the same meaning as in [Read] and [Write]. A retry with the same WriteID must have the same
	// requests in the same order.
	N                        int
	R, W                     string
	Sloppy, Monotonic, Exact bool
	Timeout                  time.Duration
	Durability               Durability
	WriteID                  kv.WriteID
}

// BatchResult is the result of a [BatchRequest]. Only a get has Siblings, and an atomic write has no Context or ETag.
type BatchResult struct {
	Object

	Status int // the HTTP status that the request would have had on its own, or 0 if it got none
	// SiblingCount is the key's number of values after a write that did not replace them all, and otherwise 0.
	SiblingCount int
	// Holds is as in [Written]. Without Context or IfMatch, a delete that leaves collections also fails, as [Client.Delete] does.
	Holds string
	Err   error // nil, or an [*Error] whose WriteID can go into [BatchRequest.WriteID] for a retry
}

// Batch sends up to 1000 requests together, and returns their results in the same order. It retries a batch that fails as a
// whole, but a single request only if a node refuses the write ID that the client has generated. If a condition of an atomic
// batch is false, the error has the code [kv.CodePrecondition], and [kv.Error.Requests] names the requests.
func (c *Client) Batch(ctx context.Context, requests []BatchRequest, b Batch) ([]BatchResult, error) {
	req, err := c.newBatchRequest(requests, b)
	if err != nil {
		return nil, &Error{Op: req.op, Outcome: kv.NotApplied, Err: err}
	}
	results, err := c.sendBatch(ctx, req, requests)
	if err == nil && req.hasOwnID {
		c.replaceRefusedIDs(ctx, requests, b, results)
	}
	return results, err
}

// replaceRefusedIDs repeats the writes whose generated IDs were refused, as first attempts under new IDs, and updates their results.
func (c *Client) replaceRefusedIDs(ctx context.Context, requests []BatchRequest, b Batch, results []BatchResult) {
	for round := 1; round < c.cfg.Attempts; round++ {
		var refused []BatchRequest
		var targets []*BatchResult
		for i := range results {
			if r := &results[i]; requests[i].WriteID.IsZero() && allowsNewID(r.Err) {
				refused, targets = append(refused, requests[i]), append(targets, r)
			}
		}
		if len(refused) == 0 || c.sleep(ctx, c.backoffDelay(&attemptLog{attempts: round})) != nil {
			return
		}
		req, err := c.newBatchRequest(refused, b)
		if err != nil {
			return
		}
		c.cfg.OnRetry(targets[0].Err)
		repeated, err := c.sendBatch(ctx, req, refused)
		if failed, ok := errors.AsType[*Error](err); ok { // returning it would hide the results of the other requests
			repeated = splitBatchError(failed, refused)
		}
		for i := range repeated {
			*targets[i] = repeated[i]
		}
	}
}

// allowsNewID reports whether a write has failed because of its ID, and was certainly not applied.
func allowsNewID(err error) bool {
	return err != nil && CodeOf(err) == kv.CodeWriteIDExpired && OutcomeOf(err) == kv.NotApplied
}

// splitBatchError returns a result for each write of a batch that has failed as a whole.
func splitBatchError(failed *Error, writes []BatchRequest) []BatchResult {
	results := make([]BatchResult, len(writes))
	for i := range writes {
		own := *failed
		own.Op, own.Key = string(writes[i].Op), writes[i].Key
		if !own.WriteID.IsZero() {
			own.WriteID = deriveWriteID(own.WriteID, i)
		}
		results[i].Err = &own
	}
	return results
}

// refusesAnyWrite reports whether the response to a batch refuses a write because of its ID or its condition.
func refusesAnyWrite(res response) bool {
	var body batchResponseJSON
	return res.decodeJSON(&body) == nil && slices.ContainsFunc(body.Answers, func(a batchResultJSON) bool {
		return a.Error != nil && (a.Error.Code == kv.CodeWriteIDExpired || a.Error.Code == kv.CodePrecondition)
	})
}

// sendBatch sends req, which encodes the given requests. Each call generates new write IDs.
func (c *Client) sendBatch(ctx context.Context, req request, requests []BatchRequest) ([]BatchResult, error) {
	res, err := c.do(ctx, req)
	if err != nil {
		return nil, err
	}
	body := batchResponseJSON{Answers: make([]batchResultJSON, 0, len(requests))}
	if res.decodeJSON(&body) != nil || len(body.Answers) != len(requests) {
		failed := &Error{Op: req.op, Attempts: 1, WriteID: res.writeID, Err: fmt.Errorf("unexpected response: %s", res.errorText())}
		if req.isWrite() {
			failed.Outcome = kv.Unknown
		}
		return nil, failed
	}
	results := make([]BatchResult, len(requests))
	if req.encodeBody != nil {
		requests = addWriteIDs(requests, res.writeID)
	}
	for i := range results {
		results[i] = body.Answers[i].toResult(&requests[i], res.inDoubt)
		if results[i].Err != nil {
			c.noteRefusedID(res.writeID, res.isFirstAttempt, results[i].Err)
		}
	}
	return results, nil
}

// newBatchRequest builds the HTTP request for a batch.
func (c *Client) newBatchRequest(requests []BatchRequest, b Batch) (req request, err error) {
	req = c.newWriteRequest("batch", http.MethodPost, Key{}, Write{
		N: b.N, R: b.R, W: b.W, Sloppy: b.Sloppy, Timeout: b.Timeout, Durability: b.Durability, WriteID: b.WriteID,
	})
	req.path = batchPath
	query(req.query).set("monotonic", "true", b.Monotonic)
	query(req.query).set("exact", "true", b.Exact)
	req.header.set("Content-Type", typeJSON)
	hasWrites := false
	for i := range requests {
		r := &requests[i]
		if err := r.Key.Validate(); err != nil {
			return req, fmt.Errorf("request %d: %w", i, err)
		}
		req.sendAttempt = req.sendAttempt && r.WriteID.IsZero() // the caller may have used its own ID before
		hasWrites = hasWrites || r.Op != BatchGet
		if r.Op == BatchPatch {
			req.feature = featureBatchPatches
		}
	}
	if !hasWrites {
		req.writeID, req.hasOwnID, req.sendAttempt = kv.WriteID{}, false, false
	}
	if b.Atomic {
		req.body, err = encodeBatch(requests, true)
		return req, err
	}
	req.header.remove(headerWriteID)
	req.encodeBody = func(id kv.WriteID) ([]byte, error) { return encodeBatch(addWriteIDs(requests, id), false) }
	if !req.hasOwnID {
		req.body, err = req.encodeBody(req.writeID)
	}
	return req, err
}

func encodeBatch(requests []BatchRequest, isAtomic bool) ([]byte, error) {
	body := struct {
		Atomic   bool               `json:"atomic"`
		Requests []batchRequestJSON `json:"requests"`
	}{isAtomic, make([]batchRequestJSON, len(requests))}
	for i := range requests {
		body.Requests[i] = requests[i].toJSON()
	}
	return json.Marshal(&body)
}

// addWriteIDs returns a copy of the requests in which every write has an ID.
func addWriteIDs(requests []BatchRequest, batchID kv.WriteID) []BatchRequest {
	if batchID.IsZero() { // the batch only reads
		return requests
	}
	requests = slices.Clone(requests)
	for i := range requests {
		if r := &requests[i]; r.Op != BatchGet {
			r.WriteID = cmp.Or(r.WriteID, deriveWriteID(batchID, i))
		}
	}
	return requests
}

// deriveWriteID returns the ID of the i-th request, so that the ID of the batch is enough to retry all of them.
func deriveWriteID(id kv.WriteID, i int) kv.WriteID {
	binary.BigEndian.PutUint32(id[12:], uint32(kv.Checksum(id[:]))+uint32(i))
	return id
}

// batchRequestJSON is one request of a batch. The first five fields hold its key, and only the one for its operation is set.
type batchRequestJSON struct {
	Get    string `json:"get,omitzero"`
	Put    string `json:"put,omitzero"`
	Delete string `json:"delete,omitzero"`
	Patch  string `json:"patch,omitzero"`
	Check  string `json:"check,omitzero"`

	Value       *jsontext.Text    `json:"value,omitzero"`
	ContentType string            `json:"content_type,omitzero"`
	Encoding    string            `json:"content_encoding,omitzero"`
	Meta        map[string]string `json:"meta,omitempty"`
	TTL         string            `json:"ttl,omitzero"`
	Context     string            `json:"context,omitzero"`
	Overwrite   bool              `json:"overwrite,omitzero"`
	Create      bool              `json:"create,omitzero"`
	IfMatch     string            `json:"if_match,omitzero"`
	IfNoneMatch string            `json:"if_none_match,omitzero"`
	WriteID     string            `json:"write_id,omitzero"`
}

// toJSON converts r. With an unknown operation the result names no key, and the node refuses it.
func (r *BatchRequest) toJSON() batchRequestJSON {
	out := batchRequestJSON{
		ContentType: r.Value.ContentType, Encoding: r.ContentEncoding, Meta: r.Value.Meta,
		Context: r.Context, Overwrite: r.Overwrite, Create: r.Create, IfMatch: r.IfMatch, IfNoneMatch: r.IfNoneMatch,
	}
	switch key := r.Key.Bucket + "/" + Escape(r.Key.Name); r.Op {
	case BatchGet:
		out.Get = key
	case BatchPut:
		out.Put = key
	case BatchDelete:
		out.Delete = key
	case BatchPatch:
		out.Patch = key
	case BatchCheck:
		out.Check = key
	}
	if r.Op == BatchPut || len(r.Value.Data) > 0 {
		out.Value = new(jsontext.Text(r.Value.Data))
	}
	if r.TTL != 0 {
		out.TTL = r.TTL.String()
	}
	if !r.WriteID.IsZero() {
		out.WriteID = r.WriteID.String()
	}
	return out
}

type batchResponseJSON struct {
	Answers []batchResultJSON `json:"answers"`
}

type batchResultJSON struct {
	objectJSON

	Status       int       `json:"status"`
	SiblingCount int       `json:"sibling_count"`
	Error        *kv.Error `json:"error"`
}

func (a *batchResultJSON) toResult(r *BatchRequest, inDoubt bool) BatchResult {
	out := BatchResult{Object: a.toObject(), Status: a.Status, SiblingCount: a.SiblingCount, Holds: strings.Join(a.Holds, ", ")}
	if r.Op == BatchDelete && out.Holds != "" && r.Context == "" && r.IfMatch == "" {
		out.Err = newRemainderError(r.Key, r.WriteID, out.Holds)
	}
	if e := a.Error; e != nil {
		if e.Context = a.Context; inDoubt && r.Op != BatchGet && !e.Final {
			e.Outcome = kv.Unknown
		}
		out.Err = &Error{Op: string(r.Op), Key: r.Key, Attempts: 1, Outcome: e.Outcome, WriteID: r.WriteID, Err: e}
	}
	return out
}
