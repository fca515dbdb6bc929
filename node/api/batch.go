package api

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"sync"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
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
	TTL         *JSONTTL       `json:"ttl"`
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
func (s *DataService) batch(x *Exchange) error {
	params, err := parseKeyParams(x.Query, commonParams)
	if err != nil {
		return err
	}
	c := call{params: params, keyring: s.Keyring(), visitor: *x.Visitor(), from: x.RemoteAddr()}
	if c.fields, err = readFields(&x.Header, true); err != nil {
		return err
	}
	if c.keyring == nil {
		return NotReady("this node does not belong to a cluster yet: ask another, or see /readyz?verbose")
	}
	var body struct {
		Requests []json.RawMessage `json:"requests"`
	}
	if err := s.readJSON(x, &c, &body, batchExample); err != nil {
		return err
	}
	if n := len(body.Requests); n == 0 || n > maxBatch {
		return BadRequest(fmt.Sprintf("a batch has 1 to %d requests, this one has %d: send JSON such as %s", maxBatch, n, batchExample))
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
func (s *DataService) batched(c call, raw json.RawMessage, room *batchRoom) batchAnswer {
	var r batchRequest
	if err := JSON(raw, &r); err != nil {
		return batchAnswer{err: BadRequest(DescribeJSONError(err) + "; " + batchFields), read: r.Get != ""}
	}
	err := c.take(&r)
	if err == nil {
		if err = c.visitor.May(r.needs(), c.key.Bucket); err != nil {
			s.Audit.Refused(c.visitor.Name(), c.from, fmt.Sprintf("a request on %v in POST /batch", c.key), err)
		}
		err = AccessError(err)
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

func (s *DataService) batchedRead(c *call, share *batchShare) batchAnswer {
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
		return BadRequest(`each request has one of "get", "put" and "delete", with a key such as "carts/ann"`)
	}
	switch {
	case r.Put != "" && r.Value == nil:
		return BadRequest(`a "put" needs a "value": send "" for an empty one`)
	case r.Put == "" && (r.Value != nil || r.TTL != nil || r.ContentType != ""):
		return BadRequest(`"value", "ttl" and "content_type" are for "put" alone`)
	}
	if c.key, err = Key([]byte(named[0])); err != nil {
		return err
	}
	c.writeID = kv.WriteID{}
	if r.WriteID != "" {
		if c.writeID, err = kv.ParseWriteID(r.WriteID); err != nil {
			return BadRequest("write_id: " + err.Error())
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
