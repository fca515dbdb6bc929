package admin

import (
	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Compacter returns the state of this node's latest full compaction. If start is true, it first starts one,
// unless one is running. With force, the compaction erases all deleted data, however little that is.
type Compacter func(start, force bool) schema.Compaction

var knownCompactParams = []parse.Param[bool]{
	{Name: "force", Set: func(force *bool, v string) (err error) { *force, err = parse.Bool(v); return err }},
}

// serveCompaction responds with the state of the latest full compaction. A POST request starts one.
func (s *Service) serveCompaction(x *httpd.Exchange) error {
	var known []parse.Param[bool]
	if x.Header.IsPost() {
		known = knownCompactParams
	}
	force, err := parse.Query(x.Query, known)
	if err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, s.Compact(x.Header.IsPost(), force))
	return nil
}
