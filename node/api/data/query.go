package data

import (
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

// queryParameters make a listing a query of a secondary index.
var queryParameters = []parse.Param[coordinator.List]{
	{Name: "index", Set: func(l *coordinator.List, v string) error { makeQuery(l).Name = v; return index.CheckName(v) }},
	{Name: "equals", Set: func(l *coordinator.List, v string) error { makeQuery(l).Equals = &v; return nil }},
	{Name: "group", Set: func(l *coordinator.List, v string) error { makeQuery(l).Group = v; return nil }},
}

func makeQuery(l *coordinator.List) *coordinator.IndexQuery {
	if l.Index == nil {
		l.Index = new(coordinator.IndexQuery)
	}
	return l.Index
}

// prepareQuery checks a query, and limits it to the keys that the client may read.
//
// The replicas leave out all other keys before they count a page, so those can affect neither a cursor nor the length of a page. A
// derived token must also stay within its own key group. Otherwise it could make every node search the entries of other users.
func prepareQuery(x *httpd.Exchange, l *coordinator.List) error {
	_, hasEnd, _ := parse.FindParam(x.Query, "end") // the caller has parsed the query
	switch {
	case l.Index.Name == "":
		return httpd.BadRequest("equals and group need an index: add index=NAME")
	case hasEnd && l.End == "":
		return httpd.BadRequest("end is empty, so no value can be below it: omit end to set no upper bound")
	case l.Siblings || l.Sweep != nil:
		return httpd.BadRequest("a query of an index cannot use siblings or any_n: omit them")
	}
	l.ConfirmAbsence = true
	allowed := x.Visitor().FindKeyPrefix()
	if allowed == "" {
		return nil
	}
	if l.Prefix == "" {
		l.Prefix = allowed
	}
	own, _ := (&index.Definition{Bucket: l.Bucket, PerGroup: true}).GroupOf(allowed)
	if group := l.Index.Group; group == "" || (group != own && !strings.HasPrefix(index.FormatTag(group), allowed)) {
		return &kv.Error{
			Code:    kv.CodeLacksRole,
			Message: "a derived token may query only a per-group index, in a group that its prefix names: for the prefix {acme}/, use group=acme",
		}
	}
	return nil
}
