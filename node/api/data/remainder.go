package data

import (
	"strings"
	"sync"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
)

// preferStrict is the value of the Prefer header with which the clients read a key that they are about to delete.
const preferStrict = "handling=strict"

// readStrictly is like readValues, but fails if the key has only collections. A client would otherwise take the key for missing, and
// its delete for complete.
func (s *Service) readStrictly(x *httpd.Exchange, c *call) (coordinator.GetResult, error) {
	var (
		found    coordinator.QueryResult
		queryErr error
		query    sync.WaitGroup
	)
	ctx, q := c.ctx, coordinator.Query{Options: c.params.Options, Key: c.key, NoValues: true, Kinds: true}
	q.Sloppy = false // fallback nodes store no collections
	query.Go(func() { found, queryErr = s.KV.Query(ctx, q) })
	result, err := s.readValues(x, c)
	query.Wait()
	switch {
	case err != nil || len(result.Values) > 0:
		return result, err
	case queryErr != nil && !c.params.Sloppy:
		return result, queryErr
	case len(found.Kinds) > 0:
		return result, &kv.Error{
			Code: kv.CodeWrongKind,
			Message: "the key has no value, but it has a " + strings.Join(nameKinds(found.Kinds), " and a ") +
				"; to delete the whole key, set the option items",
		}
	}
	return result, nil
}
