package data

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// This file handles the requests that change counters, sets, hashes, sorted sets and expiry times.

// typeParams are the query parameters that all requests on counters, sets, hashes and sorted sets accept.
var typeParams = commonParams

// changeParams are the query parameters of a POST that changes a counter or a collection.
var changeParams = append(slices.Clip(typeParams), parse.Param[keyParams]{Name: "ttl", Set: func(p *keyParams, v string) (err error) {
	if p.ttl, err = parse.TTL(v); err != nil {
		return fmt.Errorf(`%w; omit ttl to keep the key's expiry, or remove that with POST /expire and {"ttl": "never"}`, err)
	}
	return nil
}})

// newTypeCall is like newCall, for requests on data types such as counters and sets. It refuses the headers
// that apply only to /kv/.
func (s *Service) newTypeCall(x *httpd.Exchange, known []parse.Param[keyParams]) (call, error) {
	c, err := s.newCall(x, known)
	switch {
	case err != nil:
	case c.hasSession:
		err = errOnlyValuesInSession
	case c.hasContext:
		err = httpd.BadRequest(schema.HeaderContext + " applies only to /kv/: remove it, because changes of data types need no context")
	case c.ifMatch.given || c.ifNoneMatch.given:
		err = httpd.BadRequest("If-Match and If-None-Match apply only to /kv/: remove them")
	case len(c.meta) > 0 && x.IsWrite():
		err = httpd.BadRequest("metadata and Content-Encoding apply only to /kv/: send plain JSON without them")
	}
	return c, err
}

// newMutation returns the coordinator request that applies ops to the call's key.
func (c *call) newMutation(ops []coordinator.Op) coordinator.Mutation {
	return coordinator.Mutation{Options: c.params.Options, Key: c.key, Ops: ops, WriteID: c.writeID, FirstAttempt: c.firstAttempt}
}

// applyOps passes ops to the coordinator, and adds the headers of a successful write to the response. An
// empty ops is an error. example is a valid request body, which that error's message quotes.
func (s *Service) applyOps(x *httpd.Exchange, c *call, ops []coordinator.Op, example string) (coordinator.MutationResult, error) {
	if len(ops) == 0 {
		return coordinator.MutationResult{}, httpd.BadRequest("the body contains no operation: send JSON such as " + example)
	}
	if err := c.awaitAdmission(x); err != nil {
		return coordinator.MutationResult{}, err
	}
	defer x.Leave()
	x.Attempted = true
	m := c.newMutation(ops)
	m.TTL = c.params.ttl
	done, err := s.KV.Mutate(c.ctx, m)
	if err == nil {
		c.addWriteHeaders(x, done.Acked, nil)
	}
	return done, err
}

const counterExample = `{"add": 5}`

// updateCounter handles POST /counter/{bucket}/{key}.
func (s *Service) updateCounter(x *httpd.Exchange) error {
	c, err := s.newTypeCall(x, changeParams)
	if err != nil {
		return err
	}
	var body struct {
		Add *kv.Number `json:"add"`
		Set *kv.Number `json:"set"`
	}
	if err := s.readJSON(x, &c, &body, counterExample); err != nil {
		return err
	}
	var ops []coordinator.Op
	switch {
	case body.Add != nil && body.Set != nil:
		return httpd.BadRequest("\"add\" and \"set\" cannot be combined: send " + counterExample + ` or {"set": 0}`)
	case body.Add != nil:
		ops = []coordinator.Op{{Verb: coordinator.VerbAdd, Amount: *body.Add}}
	case body.Set != nil:
		ops = []coordinator.Op{{Verb: coordinator.VerbSet, Value: []byte(body.Set.String()), ContentType: typeNumber}}
	}
	done, err := s.applyOps(x, &c, ops, counterExample)
	if err != nil {
		return err
	}
	value := done.Ops[0].Number
	if body.Set != nil {
		value = *body.Set
	}
	return respondItems(x, counterJSON{value})
}

// typeNumber is the content type of a number that is stored as text.
const typeNumber = "text/plain; charset=utf-8"

type counterJSON struct {
	Value kv.Number `json:"value"`
}

// mutationJSON is the response to a change of a set, hash or sorted set.
type mutationJSON struct {
	Added   int                  `json:"added"`
	Removed int                  `json:"removed"`
	Values  map[string]kv.Number `json:"values,omitempty"` // new values of the incremented hash fields or sorted set scores, by name
}

// estimateMutationResponse returns an upper bound for the size of the response to ops, which repeats the name of each incremented item.
func estimateMutationResponse(ops []coordinator.Op) int {
	const headBytes, numberBytes, maxEscapeBytes = 4 << 10, 48, len(`\u0000`)
	size := headBytes
	for i := range ops {
		if ops[i].Verb == coordinator.VerbAdd {
			size += numberBytes + maxEscapeBytes*(len(ops[i].Item.Name)+len(ops[i].NameTail))
		}
	}
	return size
}

// mutateCollection applies ops to a set, hash or sorted set, and responds with the number of items added and
// removed.
func (s *Service) mutateCollection(x *httpd.Exchange, c *call, ops []coordinator.Op, example string) error {
	if x.IsTooLargeForCall(estimateMutationResponse(ops)) {
		return x.Decline()
	}
	done, err := s.applyOps(x, c, ops, example)
	if err != nil {
		return err
	}
	var out mutationJSON
	for i, op := range done.Ops {
		switch verb := ops[i].Verb; {
		case verb == coordinator.VerbRemove && op.Was:
			out.Removed++
		case verb != coordinator.VerbRemove && !op.Was:
			out.Added++
		}
		if ops[i].Verb == coordinator.VerbAdd {
			if out.Values == nil {
				out.Values = map[string]kv.Number{}
			}
			out.Values[jsontext.Name(kv.FullName(ops[i].Item.Name, ops[i].NameTail)).JSON()] = op.Number
		}
	}
	return respondItems(x, out)
}

const setExample = `{"add": ["milk", "tea"], "remove": ["egg"]}`

// updateSet handles POST /set/{bucket}/{key}.
func (s *Service) updateSet(x *httpd.Exchange) error {
	c, err := s.newTypeCall(x, changeParams)
	if err != nil {
		return err
	}
	var body struct {
		Add    []jsontext.Text `json:"add"`
		Remove []jsontext.Text `json:"remove"`
	}
	if err := s.readJSON(x, &c, &body, setExample); err != nil {
		return err
	}
	ops := make([]coordinator.Op, 0, len(body.Add)+len(body.Remove))
	for _, item := range body.Add {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbSet}.Named(kv.ItemSet, string(item)))
	}
	return s.mutateCollection(x, &c, appendRemovals(ops, kv.ItemSet, body.Remove), setExample)
}

func appendRemovals(ops []coordinator.Op, kind kv.ItemKind, names []jsontext.Text) []coordinator.Op {
	for _, item := range names {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbRemove}.Named(kind, string(item)))
	}
	return ops
}

// appendAdditions appends to ops an increment operation for each entry of amounts. It sorts them by name, so
// that a retried request has the same operations in the same order.
func appendAdditions(ops []coordinator.Op, kind kv.ItemKind, amounts map[jsontext.Name]kv.Number) []coordinator.Op {
	for _, item := range slices.Sorted(maps.Keys(amounts)) {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbAdd, Amount: amounts[item]}.Named(kind, string(item)))
	}
	return ops
}

const hashExample = `{"set": {"name": "Ann"}, "add": {"logins": 1}, "remove": ["mail"]}`

// updateHash handles POST /hash/{bucket}/{key}.
func (s *Service) updateHash(x *httpd.Exchange) error {
	c, err := s.newTypeCall(x, changeParams)
	if err != nil {
		return err
	}
	var body struct {
		Set    map[jsontext.Name]fieldValue `json:"set"`
		Add    map[jsontext.Name]kv.Number  `json:"add"`
		Remove []jsontext.Text              `json:"remove"`
	}
	if err := s.readJSON(x, &c, &body, hashExample); err != nil {
		return err
	}
	ops := make([]coordinator.Op, 0, len(body.Set)+len(body.Add)+len(body.Remove))
	for _, field := range slices.Sorted(maps.Keys(body.Set)) {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbSet, Value: []byte(body.Set[field])}.Named(kv.ItemHash, string(field)))
	}
	ops = appendAdditions(ops, kv.ItemHash, body.Add)
	return s.mutateCollection(x, &c, appendRemovals(ops, kv.ItemHash, body.Remove), hashExample)
}

const zsetExample = `{"set": {"ann": 12.5}, "add": {"bob": 1}, "remove": ["cid"]}`

// updateZSet handles POST /zset/{bucket}/{key}.
func (s *Service) updateZSet(x *httpd.Exchange) error {
	c, err := s.newTypeCall(x, changeParams)
	if err != nil {
		return err
	}
	var body struct {
		Set    map[jsontext.Name]kv.Number `json:"set"`
		Add    map[jsontext.Name]kv.Number `json:"add"`
		Remove []jsontext.Text             `json:"remove"`
	}
	if err := s.readJSON(x, &c, &body, zsetExample); err != nil {
		return err
	}
	ops := make([]coordinator.Op, 0, len(body.Set)+len(body.Add)+len(body.Remove))
	for _, item := range slices.Sorted(maps.Keys(body.Set)) {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbSet, Value: []byte(body.Set[item].String())}.Named(kv.ItemZSet, string(item)))
	}
	ops = appendAdditions(ops, kv.ItemZSet, body.Add)
	return s.mutateCollection(x, &c, appendRemovals(ops, kv.ItemZSet, body.Remove), zsetExample)
}

// deleteHandler returns the handler that deletes a key's set, hash or sorted set, depending on kind. If kind
// is 0, the handler deletes a counter, after checking that the key's value is a number.
func (s *Service) deleteHandler(kind kv.ItemKind) httpd.Handler {
	return func(x *httpd.Exchange) error {
		c, err := s.newTypeCall(x, typeParams)
		if err != nil {
			return err
		}
		if c.isDelete = true; kind == 0 {
			if _, err := s.readCounter(x, &c); err != nil {
				return err
			}
		}
		removed, err := s.clearKey(x, &c, kind)
		if err != nil {
			return err
		}
		return respondItems(x, struct {
			Removed int `json:"removed"`
		}{removed})
	}
}

// clearKey removes all of the key's collection items (members or fields) of the given kinds. Kind 0 stands
// for the value of the key itself. The request's timeout covers the whole removal.
func (s *Service) clearKey(x *httpd.Exchange, c *call, kinds ...kv.ItemKind) (removed int, err error) {
	if err := c.awaitAdmission(x); err != nil {
		return 0, err
	}
	defer x.Leave()
	ctx, cancel := x.WithTimeout(cmp.Or(c.params.Timeout, coordinator.MaxTimeout))
	defer cancel()
	c.params.Timeout = 0
	x.Attempted = true
	removed, err = s.KV.Clear(ctx, c.newMutation(nil), kinds...)
	if err == nil {
		c.addWriteHeaders(x, nil, nil)
	}
	return removed, err
}

const expireExample = `{"ttl": "30m"}`

// setExpiry handles POST /expire/{bucket}/{key}.
func (s *Service) setExpiry(x *httpd.Exchange) error {
	c, err := s.newTypeCall(x, typeParams)
	if err != nil {
		return err
	}
	var body struct {
		TTL *parse.JSONTTL `json:"ttl"`
	}
	if err := s.readJSON(x, &c, &body, expireExample); err != nil {
		return err
	}
	if body.TTL == nil {
		return httpd.BadRequest("missing field \"ttl\": send JSON such as " + expireExample + ` or {"ttl": "never"}`)
	}
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	x.Attempted = true
	expiry, err := s.KV.Expire(c.ctx, c.newMutation(nil), body.TTL.Duration)
	if err != nil {
		return err
	}
	c.addWriteHeaders(x, nil, nil)
	return respondItems(x, expiresJSON(WallExpiry(s.Clock, expiry)))
}

// expiresJSON returns the response body for an expiry time, given in wall-clock Unix milliseconds. Zero means
// no expiry.
func expiresJSON(expiry int64) any {
	out := struct {
		Expires *time.Time `json:"expires"` // null if the key does not expire
	}{}
	if expiry != 0 {
		at := time.UnixMilli(expiry).UTC()
		out.Expires = &at
	}
	return out
}
