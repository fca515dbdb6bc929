package admin

import (
	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Compacter returns the state of this node's latest full compaction. If start is true, it first starts one,
// unless one is running.
type Compacter func(start bool) schema.Compaction

// serveCompaction responds with the state of the latest full compaction. A POST request starts one.
func (s *Service) serveCompaction(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, s.Compact(x.Header.IsPost()))
	return nil
}
