package data

import (
	"bytes"
	"cmp"
	"fmt"
	"strconv"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

// listPage is one page of a bucket's keys. If more keys may follow, the client passes Next as the query
// parameter "after" to get the next page.
type listPage struct {
	Keys   []jsontext.Text `json:"keys"`
	Next   jsontext.Text   `json:"next,omitempty"`
	Unread []string        `json:"unread,omitempty"` // with any_n, the nodes whose replicas were left out
}

var listParameters = append([]parse.Param[coordinator.List]{
	{Name: paramPrefix, Set: func(l *coordinator.List, v string) error { l.Prefix = v; return nil }},
	{Name: paramAfter, Set: func(l *coordinator.List, v string) error { l.After = v; return nil }},
	{Name: "start", Set: func(l *coordinator.List, v string) error { l.Start = v; return nil }},
	{Name: "end", Set: func(l *coordinator.List, v string) error { l.End = v; return nil }},
	{Name: "order", Set: func(l *coordinator.List, v string) (err error) { l.Reverse, err = parseOrder(v); return err }},
	{Name: "include", Set: func(l *coordinator.List, v string) error {
		switch v {
		case "metadata":
			l.Detail = coordinator.DetailMetadata
		case "values":
			l.Detail = coordinator.DetailValues
		default:
			return fmt.Errorf("%q: use metadata or values", v)
		}
		return nil
	}},
	{Name: paramLimit, Set: func(l *coordinator.List, v string) (err error) { l.Limit, err = parseKeyLimit(v); return err }},
	{Name: "siblings", Set: func(l *coordinator.List, v string) (err error) { l.Siblings, err = parse.Bool(v); return err }},
	{Name: "any_n", Set: func(l *coordinator.List, v string) error {
		anyN, err := parse.Bool(v)
		if anyN {
			l.Sweep = &coordinator.Sweep{Alternative: "list the other keys with starling export --quorum-only"}
		}
		return err
	}},
	{Name: "n", Set: func(l *coordinator.List, v string) (err error) { l.N, err = parse.ReplicaCount(v); return err }},
	{Name: "r", Set: func(l *coordinator.List, v string) (err error) { l.R, err = quorum.ParseCount(v); return err }},
	{Name: paramTimeout, Set: func(l *coordinator.List, v string) (err error) { l.Timeout, err = parse.Timeout(v); return err }},
	httpd.TraceParam[coordinator.List](),
}, queryParameters...)

func parseKeyLimit(v string) (int, error) {
	n, err := strconv.Atoi(v)
	if err != nil || n < 1 || n > coordinator.MaxList {
		return 0, fmt.Errorf("%q: use 1 to %d keys", v, coordinator.MaxList)
	}
	return n, nil
}

// isBucketPath reports whether a path under /kv/ names only a bucket and no key.
func isBucketPath(path []byte) bool { return len(path) > 0 && bytes.IndexByte(path, '/') < 0 }

func (s *Service) parseListing(x *httpd.Exchange) (coordinator.List, error) {
	l, err := parse.Query(x.Query, listParameters)
	if err = cmp.Or(err, x.RefuseKeyHeaders()); err != nil {
		return l, err
	}
	if l.Bucket, err = parse.Unescape(string(x.Path)); err != nil {
		return l, err
	}
	s.keepStricterQuorums(x.Visitor().Limits(), l.Bucket, &l.Options)
	l.ConfirmAbsence = l.Prefix != "" // in a whole bucket, a read of each expired key would take too long
	// The key's name is a placeholder: only the bucket name is being validated.
	switch err := (kv.Key{Bucket: l.Bucket, Name: "-"}).Validate(); {
	case err != nil:
		return l, httpd.BadRequest(err.Error())
	case l.Index != nil:
		err := prepareQuery(x, &l)
		return l, err
	case l.End != "" && l.Start > l.End:
		return l, httpd.BadRequest("start is above end: give the lower bound as start, even with order=desc")
	}
	return l, nil
}

// listKeys responds with one page of a bucket's keys.
func (s *Service) listKeys(x *httpd.Exchange) error {
	l, err := s.parseListing(x)
	if err != nil {
		return err
	}
	withEntries := l.Detail >= coordinator.DetailMetadata
	if withEntries {
		if err := x.AwaitSpareRate(); err != nil {
			return err
		}
	}
	if l.Timeout, err = x.Enter(l.Timeout); err != nil {
		return err
	}
	defer x.Leave()
	if withEntries {
		return s.listEntries(x, l)
	}
	found, err := s.KV.List(x.Context(), l)
	if err != nil {
		return err
	}
	page, size := listPage{Keys: make([]jsontext.Text, len(found.Keys)), Next: jsontext.Text(found.Next), Unread: l.Sweep.Unread()}, 0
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
