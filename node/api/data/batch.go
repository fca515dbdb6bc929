package data

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	maxBatch         = 1000
	maxBatchMeta     = 256 // as many metadata entries as a PUT can have header lines
	batchConcurrency = 32  // largest number of a batch's requests that run concurrently
	batchExample     = `{"requests": [{"put": "carts/ann", "value": "milk"}, {"get": "carts/bob"}]}`
	batchFieldsHint  = `a request has "get", "put", "patch", "delete" or "check", and optionally "value", "content_type", ` +
		`"content_encoding", "meta", "ttl", "context", "overwrite", "create", "if_match", "if_none_match" and "write_id"; ` +
		`give n, r, w, timeout, sync and monotonic as query parameters of the batch`
)

// batchRequest is one request of a batch, or the reason why it could not be decoded.
type batchRequest struct {
	parse.BatchRequest

	decodeErr error
}

// batchResult is the result of one request of a batch. Status is the HTTP status that the request would have
// had on its own.
type batchResult struct {
	Status int `json:"status"`
	// for a write: how many values the key has afterward, as in the header X-Starling-Siblings
	Count   int       `json:"sibling_count,omitempty"`
	ETag    string    `json:"etag,omitempty"` // as in the header ETag, with its quotes
	Context string    `json:"context,omitempty"`
	Holds   []string  `json:"holds,omitempty"` // for a delete: the types of the collections that remain
	Error   *kv.Error `json:"error,omitempty"`

	values    []coordinator.Value // the result of a read
	err       error
	read      bool
	attempted bool // the write reached the coordinator, so it may be applied even if it failed
}

// serveBatch handles POST /batch. Unless the batch is atomic, it runs the requests concurrently, and each succeeds or
// fails independently.
func (s *Service) serveBatch(x *httpd.Exchange) error {
	params, err := parseKeyParams(x.Query, readParams)
	if err = cmp.Or(err, x.RefuseKeyHeaders(schema.HeaderWriteID, schema.HeaderAttempt, schema.HeaderSession)); err != nil {
		return err
	}
	c := call{ctx: x.Context(), params: params, keyring: s.Keyring(), visitor: *x.Visitor(), remoteAddr: x.RemoteAddr()}
	if c.requestHeaders, err = parseHeaders(&x.Header, true); err != nil {
		return err
	}
	if c.keyring == nil {
		return httpd.NotReady("this node has not joined a cluster yet: try another node, or see /readyz?verbose")
	}
	if err := c.joinSession(x); err != nil {
		return err
	}
	batch, err := s.readBatch(x, &c)
	if err != nil {
		return err
	}
	budget := &batchBudget{x: x, server: s.Server}
	switch n := len(batch.Requests); {
	case n == 0 || n > maxBatch:
		return httpd.BadRequest(fmt.Sprintf("a batch must have 1 to %d requests, not %d: send JSON such as %s", maxBatch, n, batchExample))
	case batch.Atomic:
		return s.serveAtomicBatch(&c, batch.Requests, budget)
	case !c.writeID.IsZero():
		return httpd.BadRequest(schema.HeaderWriteID + ` applies only to an atomic batch: give each write its own "write_id"`)
	}
	return budget.respondResults(s.runBatch(&c, batch.Requests, budget))
}

// readBatch reads the requests of a batch. It decodes them one by one only if some are invalid.
func (s *Service) readBatch(x *httpd.Exchange, c *call) (batch parse.Batch[batchRequest], err error) {
	body, err := s.readJSONBody(x, c)
	if err != nil || parse.JSON(body, &batch) == nil {
		return batch, err
	}
	var raw parse.Batch[json.RawMessage]
	if err := decodeBody(body, &raw, batchExample); err != nil {
		return batch, err
	}
	batch.Atomic, batch.Requests = raw.Atomic, make([]batchRequest, len(raw.Requests))
	for i := range batch.Requests {
		batch.Requests[i].decodeErr = parse.JSON(raw.Requests[i], &batch.Requests[i].BatchRequest)
	}
	return batch, nil
}

// batchAdmission is one slot under the server's limit on concurrent requests. Like the commands of a Redis pipeline,
// batchConcurrency requests share it, so that they can also share a commit on a busy node.
type batchAdmission struct {
	once    sync.Once
	timeout time.Duration
	err     error
	ended   atomic.Int32 // how many of the requests have ended
}

// runBatch runs the requests on a few goroutines. A new goroutine for each would spend its time growing its stack.
func (s *Service) runBatch(c *call, requests []batchRequest, budget *batchBudget) []batchResult {
	results, admissions := make([]batchResult, len(requests)), make([]batchAdmission, len(requests)/batchConcurrency+1)
	var taken atomic.Int32
	var running sync.WaitGroup
	for range min(batchConcurrency, len(requests)) {
		running.Go(func() {
			for i := int(taken.Add(1)) - 1; i < len(requests); i = int(taken.Add(1)) - 1 {
				a, first := &admissions[i/batchConcurrency], i-i%batchConcurrency
				a.once.Do(func() {
					defer trace.From(c.ctx).EndWait(trace.StageAdmission, 0, time.Now())
					a.timeout, a.err = s.Server.Enter(budget.x.User(), c.params.Timeout)
				})
				results[i] = s.runBatchRequest(*c, &requests[i], a, budget)
				if int(a.ended.Add(1)) == min(batchConcurrency, len(requests)-first) && a.err == nil {
					budget.x.Leave()
				}
			}
		})
	}
	running.Wait()
	return results
}

// runBatchRequest runs one request of a batch that is not atomic.
func (s *Service) runBatchRequest(c call, r *batchRequest, admission *batchAdmission, budget *batchBudget) batchResult {
	if err := cmp.Or(s.prepareBatchRequest(&c, r), admission.err); err != nil {
		return batchResult{err: err, read: r.Get != ""}
	}
	switch c.params.Timeout = admission.timeout; {
	case r.Get != "":
		result, err := s.readWithin(c.ctx, budget, c.newGet())
		if err != nil {
			return batchResult{err: err, read: true}
		}
		return c.batchReadResult(result)
	case r.Check != "":
		return batchResult{err: httpd.BadRequest(`"check" applies only to an atomic batch: add "atomic": true, or use "get"`)}
	case r.Patch != "":
		return batchResult{err: httpd.BadRequest(`"patch" applies only to an atomic batch: add "atomic": true, or send a PATCH`)}
	case r.Delete != "" && !s.selectsValues(&c):
		return batchResult{err: &kv.Error{
			Code:    kv.CodeContextRequired,
			Message: `the delete has no context: send the "context" of a read, or "overwrite": true to delete all values`,
		}}
	}
	done, err := s.sendPut(&c, coordinator.Put{
		Tombstone: r.Delete != "", Value: r.copyValue(), ContentType: c.contentType, Meta: c.meta, TTL: c.params.ttl,
	})
	return batchResult{
		Status: http.StatusNoContent, Context: c.sealToken(done.Token), ETag: formatETag(done.ETag), Count: siblingsAfter(done, r.Delete != ""),
		Holds: nameKinds(done.Kinds), err: err, attempted: true,
	}
}

func (r *batchRequest) copyValue() []byte {
	if r.Value == nil {
		return nil
	}
	return []byte(*r.Value)
}

// prepareBatchRequest validates and authorizes one request. It turns c, a copy of the batch's call, into the call that
// the request would be on its own.
func (s *Service) prepareBatchRequest(c *call, r *batchRequest) error {
	if r.decodeErr != nil {
		return httpd.BadRequest(parse.DescribeJSONError(r.decodeErr) + "; " + batchFieldsHint)
	}
	if err := c.parseBatchRequest(r); err != nil {
		return err
	}
	if limit := s.Server.Limits().ValueBytes; r.Value != nil && len(*r.Value) > limit {
		return httpd.ValueTooLarge(limit)
	}
	if err := s.authorizeBatchRequest(c, r); err != nil {
		return err
	}
	s.keepStricterQuorums(c.visitor.Limits(), c.key.Bucket, &c.params.Options)
	if r.TTL != nil && r.TTL.Duration == 0 {
		if b, _ := s.Buckets().Get(c.key.Bucket); b.TTL != 0 {
			return httpd.BadRequest(`"ttl": "never" cannot override the bucket's default TTL: remove the expiry afterwards with POST /v1/expire`)
		}
	}
	if hotkeys.ShouldSample() {
		s.HotKeys.Record(c.key, r.IsWrite())
	}
	return nil
}

// authorizeBatchRequest checks the client's access to the call's key. A check counts as a write, because its result is
// stored.
func (s *Service) authorizeBatchRequest(c *call, r *batchRequest) error {
	role := access.Write
	if r.Get != "" {
		role = access.Read
	}
	err := cmp.Or(c.visitor.AuthorizeKey(role, c.key), r.checkLimits(c.visitor.Limits(), c.measureAttributes()))
	if err != nil {
		s.Audit.Refused(c.visitor.Name(), c.remoteAddr, fmt.Sprintf("a request on %v in POST /batch", c.key), err)
	}
	return httpd.AccessError(err)
}

// parseBatchRequest copies the fields of one request of a batch into the call.
func (c *call) parseBatchRequest(r *batchRequest) (err error) {
	if _, c.key, err = r.ParseOperation(); err != nil {
		return err
	}
	err = cmp.Or(c.parseBatchAttributes(r), c.ifMatch.parseField(r.IfMatch, false), c.ifNoneMatch.parseField(r.IfNoneMatch, true))
	if err != nil {
		return err
	}
	if c.params.overwrite = r.Overwrite; r.TTL != nil {
		c.params.ttl = r.TTL.Duration
	}
	if r.WriteID != "" {
		if c.writeID, err = kv.ParseWriteID(r.WriteID); err != nil {
			return httpd.BadRequest("write_id: " + err.Error())
		}
	}
	if r.Context != "" {
		c.token, err = c.keyring.Open(r.Context, c.key.Bucket, c.key.Name)
	}
	return contextError(err)
}

// parseBatchAttributes copies the attributes of a value into the call. A GET returns them as headers, so they must be
// valid there.
func (c *call) parseBatchAttributes(r *batchRequest) error {
	if len(r.ContentType) > maxContentType || strings.ContainsAny(r.ContentType, "\r\n\x00") {
		return httpd.BadRequest(fmt.Sprintf(`"content_type" must fit into an HTTP header: use at most %d bytes, and no line breaks`,
			maxContentType))
	}
	c.contentType, c.encoding, c.meta = r.ContentType, r.ContentEncoding, nil
	isValid := httpd.IsValidHeader(metaEncoding, r.ContentEncoding) && len(r.Meta) <= maxBatchMeta
	for name, value := range r.Meta {
		isValid = isValid && httpd.IsValidHeader(name, value)
		c.meta = append(c.meta, kv.Meta{Name: strings.ToLower(name), Value: value})
	}
	if !isValid {
		return httpd.BadRequest(fmt.Sprintf(`"meta" and "content_encoding" must fit into HTTP headers: use at most %d names `+
			"of letters, digits and hyphens, and values without control characters or surrounding spaces", maxBatchMeta))
	}
	return c.checkMeta()
}

func (c *call) batchReadResult(result coordinator.GetResult) batchResult {
	a := batchResult{Status: http.StatusOK, Context: c.sealToken(result.Token), ETag: formatETag(result.ETag), values: result.Values}
	switch err := c.checkIfMatch(result); {
	case err != nil:
		return batchResult{err: err, read: true}
	case len(result.Values) == 0:
		return batchResult{err: c.notFoundError(result), read: true}
	case c.isNotModified(result, false):
		a.Status, a.values = http.StatusNotModified, nil
	case len(result.Values) > 1:
		a.Status = http.StatusMultipleChoices
	}
	return a
}

// respondResults sends the results of a batch.
func (r *batchBudget) respondResults(results []batchResult) error {
	x := r.x
	for i := range results {
		if err := results[i].err; err != nil {
			x.Attempted = results[i].attempted
			status, e := r.server.DescribeError(x, err)
			if results[i].read {
				e.Outcome = "" // Outcome says whether a failed write was applied, so it is meaningless for a read
			}
			results[i] = batchResult{Status: status, Context: e.Context, Error: &e}
		}
	}
	x.Attempted = true
	return r.respondJSON(len(results), func(w *jsonWriter) {
		w.writeArray(`{"answers":`, len(results), func(i int) { w.writeResult(&results[i]) })
		w.writeRaw("}\n")
	})
}

func (w *jsonWriter) writeResult(r *batchResult) {
	if w.openObject(r); len(r.values) > 0 {
		w.writeValues(r.values, true)
	}
	w.writeRaw("}")
}
