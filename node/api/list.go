package api

import (
	"bytes"
	"cmp"
	"fmt"
	"strconv"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
)

// listPage is a part of the keys of a bucket. Next, if there may be more, is the
// parameter after of the page that follows.
type listPage struct {
	Keys []jsontext.Text `json:"keys"`
	Next jsontext.Text   `json:"next,omitempty"`
}

var listParameters = []Param[coordinator.List]{
	{Name: "prefix", Set: func(l *coordinator.List, v string) error { l.Prefix = v; return nil }},
	{Name: paramAfter, Set: func(l *coordinator.List, v string) error { l.After = v; return nil }},
	{Name: paramLimit, Set: func(l *coordinator.List, v string) (err error) {
		if l.Limit, err = strconv.Atoi(v); err != nil || l.Limit < 1 || l.Limit > coordinator.MaxList {
			return fmt.Errorf("%q: use 1 to %d keys", v, coordinator.MaxList)
		}
		return nil
	}},
	{Name: "siblings", Set: func(l *coordinator.List, v string) (err error) { l.Siblings, err = Bool(v); return err }},
	{Name: "n", Set: func(l *coordinator.List, v string) (err error) { l.N, err = ReplicaCount(v); return err }},
	{Name: "r", Set: func(l *coordinator.List, v string) (err error) { l.R, err = quorum.ParseCount(v); return err }},
	{Name: "timeout", Set: func(l *coordinator.List, v string) (err error) { l.Timeout, err = Timeout(v); return err }},
}

// namesBucket reports whether the path of a request on keys names a bucket alone.
func namesBucket(path []byte) bool { return len(path) > 0 && bytes.IndexByte(path, '/') < 0 }

// list answers with a page of the keys of a bucket.
func (s *DataService) list(x *Exchange) error {
	l, err := Query(x.Query, listParameters)
	if err != nil {
		return err
	}
	if l.Bucket, err = Unescape(string(x.Path)); err != nil {
		return err
	}
	if err := (kv.Key{Bucket: l.Bucket, Name: "-"}).Validate(); err != nil { // any name will do
		return BadRequest(err.Error())
	}
	c := call{params: keyParams{Options: l.Options}}
	if err := s.enter(&c); err != nil {
		return err
	}
	defer s.Server.Leave()
	l.Timeout = cmp.Or(c.params.Timeout, l.Timeout)
	found, err := s.KV.List(s.Server.BaseContext(), l)
	if err != nil {
		return err
	}
	page, size := listPage{Keys: make([]jsontext.Text, len(found.Keys)), Next: jsontext.Text(found.Next)}, 0
	for i, k := range found.Keys {
		page.Keys[i] = jsontext.Text(k.Name)
		size += len(k.Name)
	}
	if err := x.Reserve(size); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, page)
	return nil
}
