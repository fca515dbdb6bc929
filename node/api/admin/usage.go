package admin

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Usage estimates how many keys and bytes the buckets hold.
type Usage interface {
	// MeasureCluster returns the usage of each bucket that holds keys. The map silent says, by node name, why
	// a member did not contribute.
	MeasureCluster(ctx context.Context) (buckets map[string]schema.Usage, silent map[string]string, err error)
	// MeasureNode measures this node's share of the partitions, if they are divided among q.Nodes.
	// Without nodes, it only checks that this node is able to measure.
	MeasureNode(ctx context.Context, q UsageQuery) (schema.NodeUsage, error)
}

// UsageQuery selects the data that a node measures.
type UsageQuery struct {
	Nodes      []kv.NodeID
	OnlyQuotas bool // measure only the buckets that have a quota
}

var errNoUsage = httpd.BadRequest("this server cannot count keys: use GET /buckets without parameters")

// addUsage adds the usage to each bucket of a list, and inserts the buckets that have keys but no properties.
// It omits the buckets that the client may not read.
func (s *Service) addUsage(x *httpd.Exchange, list *schema.BucketList) error {
	if s.Usage == nil {
		return errNoUsage
	}
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	found, silent, err := s.Usage.MeasureCluster(ctx)
	if err != nil {
		return err
	}
	for i := range list.Buckets {
		b := &list.Buckets[i]
		u, ok := found[b.Bucket.Bucket]
		u.Exact = u.Exact || !ok && len(silent) == 0
		b.Usage = &u
		delete(found, b.Bucket.Bucket)
	}
	for name, u := range found {
		if x.Visitor().CanRead(name) {
			b := s.describeBucket(name, bucket.Entry{})
			b.Modified = time.Time{}
			list.Buckets = append(list.Buckets, schema.ListedBucket{Bucket: b, Usage: &u, Defaults: true})
		}
	}
	slices.SortFunc(list.Buckets, func(a, b schema.ListedBucket) int { return strings.Compare(a.Bucket.Bucket, b.Bucket.Bucket) })
	list.Silent = silent
	return nil
}

var knownUsageParams = []parse.Param[UsageQuery]{
	{Name: "quotas", Set: func(q *UsageQuery, v string) (err error) { q.OnlyQuotas, err = parse.Bool(v); return err }},
	{Name: paramNodes, Set: func(q *UsageQuery, v string) error {
		for text := range strings.FieldsFuncSeq(v, func(r rune) bool { return r == ',' }) {
			id, err := kv.ParseNodeID(text)
			if err != nil {
				return err
			}
			q.Nodes = append(q.Nodes, id)
		}
		return nil
	}},
}

// getNodeUsage responds with this node's share of the usage of all buckets. The node that serves
// /buckets?usage=true collects these shares and sums them.
func (s *Service) getNodeUsage(x *httpd.Exchange) error {
	q, err := parse.Query(x.Query, knownUsageParams)
	if err != nil {
		return err
	}
	if s.Usage == nil {
		return errNoUsage
	}
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	out, err := s.Usage.MeasureNode(ctx, q)
	if err == nil {
		x.RespondJSON(fasthttp.StatusOK, out)
	}
	return err
}
