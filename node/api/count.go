package api

import (
	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/kv"
)

// countParam asks how many items there are, in place of the items.
var countParam = Param[keyParams]{Name: "count", Set: func(p *keyParams, v string) (err error) {
	p.of().count, err = Bool(v)
	return err
}}

// countJSON is the number of items under a key.
type countJSON struct {
	Count uint64 `json:"count"`
}

// countItems answers with the number of items of a kind under the key of the call.
func (s *DataService) countItems(x *Exchange, c *call, kind kv.ItemKind) error {
	if asked := c.params.of(); len(asked.names) > 0 || asked.after != nil || asked.limit != 0 || asked.byScore {
		return BadRequest("count=true counts all items: leave out what chooses among them")
	}
	if err := s.enter(c); err != nil {
		return err
	}
	defer s.Server.Leave()
	n, err := s.KV.Count(s.Server.BaseContext(), c.params.Options, c.key, kind)
	if err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, countJSON{n})
	return nil
}
