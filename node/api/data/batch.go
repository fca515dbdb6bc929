package data

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

const (
	maxBatch     = 1000
	batchAtOnce  = 32 // of its requests under way
	batchExample = `{"requests": [{"put": "carts/ann", "value": "milk"}, {"get": "carts/bob"}]}`
	batchFields  = `beside "get", "put" or "delete" a request may have "value", "content_type", "ttl", "context", "overwrite" and ` +
		`"write_id"; n, r, w, timeout and sync are parameters of the whole`
)

// batchRequest is one of several requests on values, each as it would stand alone. One of
// the first three fields names the key, as in a path.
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
}

// batchAnswer is the answer to one of them, with the status that it would have alone.
type batchAnswer struct {
	Status      int       `json:"status"`
	ContentType string    `json:"content_type,omitempty"`
	Count       int       `json:"sibling_count,omitempty"` // of a write: as the header that counts siblings
	Context     string    `json:"context,omitempty"`
	Error       *kv.Error `json:"error,omitempty"`

	values    []coordinator.Value // written as "value" if there is one, and as "siblings" if there are several
	err       error
	read      bool
	attempted bool // see [Exchange]
}

// batch answers several requests on values at once, each for itself.
func (s *Service) batch(x *httpd.Exchange) error {
	params, err := parseKeyParams(x.Query, commonParams)
	if err != nil {
		return err
	}
	c := call{params: params, keyring: s.Keyring(), visitor: *x.Visitor(), from: x.RemoteAddr()}
	if c.fields, err = readFields(&x.Header, true); err != nil {
		return err
	}
	if c.keyring == nil {
		return httpd.NotReady("this node does not belong to a cluster yet: ask another, or see /readyz?verbose")
	}
	var body struct {
		Requests []json.RawMessage `json:"requests"`
	}
	if err := s.readJSON(x, &c, &body, batchExample); err != nil {
		return err
	}
	if n := len(body.Requests); n == 0 || n > maxBatch {
		return httpd.BadRequest(fmt.Sprintf("a batch has 1 to %d requests, this one has %d: send JSON such as %s", maxBatch, n, batchExample))
	}
	answers := make([]batchAnswer, len(body.Requests))
	var open sync.WaitGroup
	places, room := make(chan struct{}, batchAtOnce), &batchRoom{x: x, server: s.Server}
	for i, raw := range body.Requests {
		places <- struct{}{}
		open.Go(func() {
			answers[i] = s.batched(c, raw, room)
			<-places
		})
	}
	open.Wait()
	for i := range answers {
		if err := answers[i].err; err != nil {
			x.Attempted = answers[i].attempted
			status, e := s.Server.DescribeError(x, err)
			if answers[i].read {
				e.Outcome = "" // only writes have one
			}
			answers[i] = batchAnswer{Status: status, Context: e.Context, Error: &e}
		}
	}
	x.Attempted = true
	return room.answer(answers)
}

// batched answers one request of a batch.
func (s *Service) batched(c call, raw json.RawMessage, room *batchRoom) batchAnswer {
	var r batchRequest
	if err := parse.JSON(raw, &r); err != nil {
		return batchAnswer{err: httpd.BadRequest(parse.DescribeJSONError(err) + "; " + batchFields), read: r.Get != ""}
	}
	err := c.take(&r)
	if err == nil {
		if err = c.visitor.May(r.needs(), c.key.Bucket); err != nil {
			s.Audit.Refused(c.visitor.Name(), c.from, fmt.Sprintf("a request on %v in POST /batch", c.key), err)
		}
		err = httpd.AccessError(err)
	}
	if err == nil {
		err = s.enter(&c)
	}
	if err != nil {
		return batchAnswer{err: err, read: r.Get != ""}
	}
	defer s.Server.Leave()
	if r.Get != "" {
		return s.batchedRead(&c, &batchShare{room: room})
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
	if put.Tombstone && len(c.token.Seen) == 0 && !r.Overwrite && !s.showsLatest(c.key.Bucket) {
		return batchAnswer{err: &kv.Error{
			Code:    kv.CodeContextRequired,
			Message: `a delete needs to know what it deletes: send the context of a read, or "overwrite": true to delete whatever is there`,
		}}
	}
	done, err := s.KV.Put(s.Server.BaseContext(), put)
	return batchAnswer{
		Status: http.StatusNoContent, Context: c.seal(done.Token), Count: siblingsAfter(done, put.Tombstone), err: err, attempted: true,
	}
}

func (s *Service) batchedRead(c *call, share *batchShare) batchAnswer {
	got, err := s.KV.Get(s.Server.BaseContext(), coordinator.Get{
		Key: c.key, Options: c.params.Options, Floor: c.token.Floor, FloorReap: c.token.Reap, Room: share,
	})
	if err == nil {
		size := 0
		for _, v := range got.Values {
			size += jsontext.Size(v.Data)
		}
		err = share.Reserve(size)
	}
	if err != nil {
		share.release()
		return batchAnswer{err: err, read: true}
	}
	return c.batchedValue(got)
}

func (r *batchRequest) needs() access.Role {
	if r.Get != "" {
		return access.Read
	}
	return access.Write
}

// take reads what a request of a batch says into the call.
func (c *call) take(r *batchRequest) (err error) {
	named := slices.DeleteFunc([]string{r.Get, r.Put, r.Delete}, func(s string) bool { return s == "" })
	if len(named) != 1 {
		return httpd.BadRequest(`each request has one of "get", "put" and "delete", with a key such as "carts/ann"`)
	}
	switch {
	case r.Put != "" && r.Value == nil:
		return httpd.BadRequest(`a "put" needs a "value": send "" for an empty one`)
	case r.Put == "" && (r.Value != nil || r.TTL != nil || r.ContentType != ""):
		return httpd.BadRequest(`"value", "ttl" and "content_type" are for "put" alone`)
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

func (c *call) batchedValue(got coordinator.Got) batchAnswer {
	a := batchAnswer{Status: http.StatusOK, Context: c.seal(got.Token), values: got.Values}
	switch len(got.Values) {
	case 0:
		return batchAnswer{err: c.absent(got), read: true}
	case 1:
		a.ContentType = got.Values[0].Value.ContentType
	default:
		a.Status = http.StatusMultipleChoices
	}
	return a
}

// A batchRoom counts the values that a batch reads against the node's budget as
// they arrive: a thousand reads could otherwise collect gigabytes.
type batchRoom struct {
	mu     sync.Mutex
	x      *httpd.Exchange
	server *httpd.Server
	held   int
}

// A batchShare is the part of the room that one read holds.
type batchShare struct {
	room *batchRoom
	held int
}

// Reserve implements [coordinator.Room].
func (s *batchShare) Reserve(n int) error {
	s.room.mu.Lock()
	defer s.room.mu.Unlock()
	more := max(0, n-s.held)
	if s.room.x.Reserve(s.room.held+more) != nil {
		return httpd.Overloaded("the values read so far fill the memory set aside for answers: read this key in another batch")
	}
	s.held += more
	s.room.held += more
	return nil
}

// release leaves the share of a failed read to the other reads.
func (s *batchShare) release() {
	s.room.mu.Lock()
	defer s.room.mu.Unlock()
	s.room.held -= s.held
	s.held = 0
}

// streamedBatch is the size of the values from which a response is not built in memory first.
const streamedBatch = 1 << 20

// answer responds with the answers of a batch. It asks for no more room: a refusal now would hide the outcome of the writes.
func (r *batchRoom) answer(answers []batchAnswer) error {
	if r.held < streamedBatch {
		const usualFields = 128 // bytes of an answer without its values
		out := bytes.NewBuffer(make([]byte, 0, r.held+usualFields*len(answers)))
		err := writeBatchAnswers(out, answers)
		r.x.RespondBytes(http.StatusOK, httpd.TypeJSON, out.Bytes())
		return err
	}
	length := &pacedWriter{to: io.Discard}
	if err := writeBatchAnswers(length, answers); err != nil {
		return err
	}
	r.x.RespondStream(http.StatusOK, httpd.TypeJSON, length.written, func(w io.Writer) error {
		return writeBatchAnswers(&pacedWriter{to: w, until: time.Now().Add(r.server.Limits().TransferTime(length.written))}, answers)
	})
	return nil
}

// pacedWriter counts the bytes of a response, and fails after a deadline for all of them. The connection's own deadline
// starts again with every write, which would let a slow client keep the values in memory for hours.
type pacedWriter struct {
	to      io.Writer
	until   time.Time // zero: no deadline
	written int
	checked int // written at the last look at the clock
}

// Write implements [io.Writer].
func (w *pacedWriter) Write(b []byte) (int, error) {
	if err := w.count(len(b)); err != nil {
		return 0, err
	}
	return w.to.Write(b)
}

// WriteString implements [io.StringWriter], which spares a copy of every escape sequence.
func (w *pacedWriter) WriteString(s string) (int, error) {
	if err := w.count(len(s)); err != nil {
		return 0, err
	}
	return io.WriteString(w.to, s)
}

// clockCheckBytes is the number of bytes that a pacedWriter writes between two checks of its deadline.
const clockCheckBytes = 8 << 10

func (w *pacedWriter) count(n int) error {
	if w.written += n; w.until.IsZero() || w.written-w.checked < clockCheckBytes {
		return nil
	}
	if time.Now().After(w.until) {
		return os.ErrDeadlineExceeded
	}
	w.checked = w.written
	return nil
}

// writeBatchAnswers writes the body of the response. Package json encodes all but the values, which it would copy three times.
func writeBatchAnswers(w io.Writer, answers []batchAnswer) error {
	var fields bytes.Buffer
	encoder := json.NewEncoder(&fields)
	encoder.SetEscapeHTML(false)
	separator := `{"answers":[`
	for i := range answers {
		fields.Reset()
		fields.WriteString(separator)
		if err := encoder.Encode(&answers[i]); err != nil {
			return err
		}
		text := bytes.TrimSuffix(fields.Bytes(), []byte("\n"))
		afterStatus := len(separator) + len(`{"status":200`)
		if _, err := w.Write(text[:afterStatus]); err != nil {
			return err
		}
		if err := writeBatchValues(w, answers[i].values); err != nil {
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
