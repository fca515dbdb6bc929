package data

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/hotkeys"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

const (
	maxBatch         = 1000
	batchConcurrency = 32 // largest number of a batch's requests that run concurrently
	batchExample     = `{"requests": [{"put": "carts/ann", "value": "milk"}, {"get": "carts/bob"}]}`
	batchFieldsHint  = `a request has "get", "put" or "delete", and optionally "value", "content_type", "ttl", "context", "overwrite" and ` +
		`"write_id"; give n, r, w, timeout and sync as query parameters of the batch`
)

// batchRequest is one request of a batch. Exactly one of Get, Put and Delete is set. It holds "bucket/key",
// encoded as in a URL path.
type batchRequest struct {
	Get    string `json:"get"`
	Put    string `json:"put"`
	Delete string `json:"delete"`

	Value       *jsontext.Text `json:"value"`
	ContentType string         `json:"content_type"`
	TTL         *parse.JSONTTL `json:"ttl"`
	Context     string         `json:"context"`
	Overwrite   bool           `json:"overwrite"`
	WriteID     string         `json:"write_id"`

	decodeErr error
}

// batchResult is the result of one request of a batch. Status is the HTTP status that the request would have
// had on its own.
type batchResult struct {
	Status      int    `json:"status"`
	ContentType string `json:"content_type,omitempty"`
	// for a write: how many values the key has afterward, as in the header X-Starling-Siblings
	Count   int       `json:"sibling_count,omitempty"`
	Context string    `json:"context,omitempty"`
	Error   *kv.Error `json:"error,omitempty"`

	// values holds the result of a read. A single value is sent in the JSON field "value", and several values
	// in "siblings".
	values    []coordinator.Value
	err       error
	read      bool
	attempted bool // the write reached the coordinator, so it may be applied even if it failed
}

// serveBatch handles POST /batch. It runs the requests concurrently, and each succeeds or fails
// independently.
func (s *Service) serveBatch(x *httpd.Exchange) error {
	params, err := parseKeyParams(x.Query, commonParams)
	if err != nil {
		return err
	}
	c := call{params: params, keyring: s.Keyring(), visitor: *x.Visitor(), remoteAddr: x.RemoteAddr()}
	if c.requestHeaders, err = parseHeaders(&x.Header, true); err != nil {
		return err
	}
	if c.keyring == nil {
		return httpd.NotReady("this node has not joined a cluster yet: try another node, or see /readyz?verbose")
	}
	requests, err := s.readBatch(x, &c)
	if err != nil {
		return err
	}
	if n := len(requests); n == 0 || n > maxBatch {
		return httpd.BadRequest(fmt.Sprintf("a batch must have 1 to %d requests, not %d: send JSON such as %s", maxBatch, n, batchExample))
	}
	budget := &batchBudget{x: x, server: s.Server}
	results := s.runBatch(&c, requests, budget)
	for i := range results {
		if err := results[i].err; err != nil {
			x.Attempted = results[i].attempted
			status, e := s.Server.DescribeError(x, err)
			if results[i].read {
				e.Outcome = "" // Outcome says whether a failed write was applied, so it is meaningless for a read
			}
			results[i] = batchResult{Status: status, Context: e.Context, Error: &e}
		}
	}
	x.Attempted = true
	return budget.respondWith(results)
}

// readBatch reads the requests of a batch. It decodes them one by one only if some are invalid.
func (s *Service) readBatch(x *httpd.Exchange, c *call) ([]batchRequest, error) {
	body, err := s.readJSONBody(x, c)
	if err != nil {
		return nil, err
	}
	var valid struct {
		Requests []batchRequest `json:"requests"`
	}
	if parse.JSON(body, &valid) == nil {
		return valid.Requests, nil
	}
	var raw struct {
		Requests []json.RawMessage `json:"requests"`
	}
	if err := decodeBody(body, &raw, batchExample); err != nil {
		return nil, err
	}
	requests := make([]batchRequest, len(raw.Requests))
	for i := range requests {
		requests[i].decodeErr = parse.JSON(raw.Requests[i], &requests[i])
	}
	return requests, nil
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
				a.once.Do(func() { a.timeout, a.err = s.Server.Enter(c.params.Timeout) })
				results[i] = s.runBatchRequest(*c, &requests[i], a, budget)
				if int(a.ended.Add(1)) == min(batchConcurrency, len(requests)-first) && a.err == nil {
					s.Server.Leave()
				}
			}
		})
	}
	running.Wait()
	return results
}

// runBatchRequest validates, authorizes and runs one request of a batch.
func (s *Service) runBatchRequest(c call, r *batchRequest, admission *batchAdmission, budget *batchBudget) batchResult {
	if r.decodeErr != nil {
		return batchResult{err: httpd.BadRequest(parse.DescribeJSONError(r.decodeErr) + "; " + batchFieldsHint), read: r.Get != ""}
	}
	err := c.parseBatchRequest(r)
	if err == nil {
		if err = c.visitor.AuthorizeKeys(r.requiredRole(), c.key.Bucket, c.key.Name); err != nil {
			s.Audit.Refused(c.visitor.Name(), c.remoteAddr, fmt.Sprintf("a request on %v in POST /batch", c.key), err)
		}
		err = httpd.AccessError(err)
	}
	if err == nil {
		c.params.Timeout, err = admission.timeout, admission.err
	}
	if err != nil {
		return batchResult{err: err, read: r.Get != ""}
	}
	if hotkeys.ShouldSample() {
		s.HotKeys.Record(c.key, r.Get == "")
	}
	if r.Get != "" {
		return s.runBatchRead(&c, &batchShare{budget: budget})
	}
	put := coordinator.Put{
		Key: c.key, Options: c.params.Options, Token: c.token, Overwrite: r.Overwrite, WriteID: c.writeID, Tombstone: r.Delete != "",
	}
	if r.Put != "" {
		put.Value, put.ContentType = []byte(*r.Value), r.ContentType
	}
	if r.TTL != nil {
		put.TTL = r.TTL.Duration
	}
	if put.Tombstone && len(c.token.Seen) == 0 && !r.Overwrite && !s.isLastWriteWins(c.key.Bucket) {
		return batchResult{err: &kv.Error{
			Code:    kv.CodeContextRequired,
			Message: `the delete has no context: send the "context" of a read, or "overwrite": true to delete all values`,
		}}
	}
	done, err := s.KV.Put(s.Server.BaseContext(), put)
	return batchResult{
		Status: http.StatusNoContent, Context: c.sealToken(done.Token), Count: siblingsAfter(done, put.Tombstone), err: err, attempted: true,
	}
}

func (s *Service) runBatchRead(c *call, share *batchShare) batchResult {
	result, err := s.KV.Get(s.Server.BaseContext(), coordinator.Get{
		Key: c.key, Options: c.params.Options, Floor: c.token.Floor, FloorReap: c.token.Reap, Memory: share,
	})
	if err == nil {
		size := 0
		for _, v := range result.Values {
			size += jsontext.Size(v.Data)
		}
		err = share.Reserve(size)
	}
	if err != nil {
		share.releaseBytes()
		return batchResult{err: err, read: true}
	}
	return c.batchReadResult(result)
}

func (r *batchRequest) requiredRole() access.Role {
	if r.Get != "" {
		return access.Read
	}
	return access.Write
}

// checkFields refuses the fields that do not fit the request's operation.
func (r *batchRequest) checkFields() error {
	switch {
	case r.Get != "" && (r.Overwrite || r.WriteID != ""):
		return httpd.BadRequest(`"overwrite" and "write_id" do not apply to "get": remove them`)
	case r.Put != "" && r.Value == nil:
		return httpd.BadRequest(`a "put" needs a "value": send "" for an empty one`)
	case r.Put == "" && (r.Value != nil || r.TTL != nil || r.ContentType != ""):
		return httpd.BadRequest(`"value", "ttl" and "content_type" apply only to "put": remove them`)
	case len(r.ContentType) > maxContentType || strings.ContainsAny(r.ContentType, "\r\n\x00"):
		return httpd.BadRequest(fmt.Sprintf(`"content_type" must fit into an HTTP header: use at most %d bytes, and no line breaks`,
			maxContentType))
	}
	return nil
}

// parseBatchRequest validates one request of a batch, and copies its key, write id and context token into the
// call.
func (c *call) parseBatchRequest(r *batchRequest) (err error) {
	named := slices.DeleteFunc([]string{r.Get, r.Put, r.Delete}, func(s string) bool { return s == "" })
	if len(named) != 1 {
		return httpd.BadRequest(`each request must have exactly one of "get", "put" and "delete", with a key such as "carts/ann"`)
	}
	if err := r.checkFields(); err != nil {
		return err
	}
	if c.key, err = parse.Key([]byte(named[0])); err != nil {
		return err
	}
	c.writeID = kv.WriteID{}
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

func (c *call) batchReadResult(result coordinator.GetResult) batchResult {
	a := batchResult{Status: http.StatusOK, Context: c.sealToken(result.Token), values: result.Values}
	switch len(result.Values) {
	case 0:
		return batchResult{err: c.notFoundError(result), read: true}
	case 1:
		a.ContentType = result.Values[0].Value.ContentType
	default:
		a.Status = http.StatusMultipleChoices
	}
	return a
}

// A batchBudget charges the values that a batch reads to the server's memory budget, as each value arrives.
// Otherwise a batch of a thousand reads could use gigabytes.
type batchBudget struct {
	mu     sync.Mutex
	x      *httpd.Exchange
	server *httpd.Server
	held   int
}

// A batchShare is the part of a batch's memory that one read has reserved.
type batchShare struct {
	budget *batchBudget
	held   int
}

// Reserve raises the memory reserved for this read's values to n bytes in total. It implements
// [coordinator.MemoryBudget].
func (s *batchShare) Reserve(n int) error {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	more := max(0, n-s.held)
	if s.budget.x.Reserve(s.budget.held+more) != nil {
		return httpd.Overloaded("the node has no memory left for this batch's values: read this key in another batch")
	}
	s.held += more
	s.budget.held += more
	return nil
}

// releaseBytes makes the memory of a failed read available to the other reads of the batch.
func (s *batchShare) releaseBytes() {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	s.budget.held -= s.held
	s.held = 0
}

// batchStreamThreshold is the total size of values, in bytes, at which a batch response starts to be streamed
// instead of built in memory.
const batchStreamThreshold = 1 << 20

// respondWith sends the results of a batch. It deliberately bypasses the server's memory limit. An error at
// this point would keep the client from learning which writes succeeded.
func (r *batchBudget) respondWith(results []batchResult) error {
	if r.held < batchStreamThreshold {
		const usualFields = 128 // typical size in bytes of a result without its values
		out := bytes.NewBuffer(make([]byte, 0, r.held+usualFields*len(results)))
		err := writeBatchResults(out, results)
		r.x.RespondBytes(http.StatusOK, httpd.TypeJSON, out.Bytes())
		return err
	}
	length := &deadlineWriter{to: io.Discard}
	if err := writeBatchResults(length, results); err != nil {
		return err
	}
	r.x.RespondStream(http.StatusOK, httpd.TypeJSON, length.written, func(w io.Writer) error {
		return writeBatchResults(&deadlineWriter{to: w, deadline: time.Now().Add(r.server.Limits().TransferTime(length.written))}, results)
	})
	return nil
}

// deadlineWriter counts the bytes of a response, and fails once a deadline for the whole response has passed.
// The connection's own deadline is extended with every write, which would let a slow client keep the values
// in memory for hours.
type deadlineWriter struct {
	to       io.Writer
	deadline time.Time // zero if there is no deadline
	written  int
	checked  int // number of bytes that had been written when the deadline was last checked
}

// Write implements [io.Writer].
func (w *deadlineWriter) Write(b []byte) (int, error) {
	if err := w.countBytes(len(b)); err != nil {
		return 0, err
	}
	return w.to.Write(b)
}

// WriteString implements [io.StringWriter], so that JSON escape sequences can be written without copying each
// to a byte slice.
func (w *deadlineWriter) WriteString(s string) (int, error) {
	if err := w.countBytes(len(s)); err != nil {
		return 0, err
	}
	return io.WriteString(w.to, s)
}

// clockCheckBytes is the number of bytes that a deadlineWriter writes between two checks of its deadline.
const clockCheckBytes = 8 << 10

func (w *deadlineWriter) countBytes(n int) error {
	if w.written += n; w.deadline.IsZero() || w.written-w.checked < clockCheckBytes {
		return nil
	}
	if time.Now().After(w.deadline) {
		return os.ErrDeadlineExceeded
	}
	w.checked = w.written
	return nil
}

// writeBatchResults writes the JSON body of a batch response. It encodes the values itself, because package
// json would copy them three times.
func writeBatchResults(w io.Writer, results []batchResult) error {
	var fields bytes.Buffer
	encoder := json.NewEncoder(&fields)
	encoder.SetEscapeHTML(false)
	separator := `{"answers":[`
	for i := range results {
		fields.Reset()
		fields.WriteString(separator)
		if err := encoder.Encode(&results[i]); err != nil {
			return err
		}
		text := bytes.TrimSuffix(fields.Bytes(), []byte("\n"))
		afterStatus := len(separator) + len(`{"status":200`)
		if _, err := w.Write(text[:afterStatus]); err != nil {
			return err
		}
		if err := writeBatchValues(w, results[i].values); err != nil {
			return err
		}
		if _, err := w.Write(text[afterStatus:]); err != nil {
			return err
		}
		separator = ","
	}
	_, err := io.WriteString(w, "]}\n")
	return err
}

// writeBatchValues writes the field "value" or "siblings", preceded by a comma. Without values it writes nothing.
func writeBatchValues(w io.Writer, values []coordinator.Value) error {
	separator, closing := `,"value":`, ""
	if len(values) > 1 {
		separator, closing = `,"siblings":[`, "]"
	}
	for i := range values {
		if _, err := io.WriteString(w, separator); err != nil {
			return err
		}
		if err := jsontext.Write(w, values[i].Data); err != nil {
			return err
		}
		separator = ","
	}
	_, err := io.WriteString(w, closing)
	return err
}
