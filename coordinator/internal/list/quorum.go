package list

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// FindReadQuorum selects, from the candidates, nodes that together hold every write to a bucket that a quorum has
// acknowledged. They have all confirmed the view whose digest it returns. This is a listing that requests no names.
func (ls *Lister) FindReadQuorum(ctx context.Context, bucket string, candidates []kv.NodeID) (nodes []kv.NodeID, view uint64, err error) {
	key, l := kv.Key{Bucket: bucket, Name: "-"}, List{Bucket: bucket}
	b, err := ls.pool.BucketOf(key)
	if err == nil {
		l.Options, err = ls.pool.ResolveOptions(key, message.Options{R: quorum.Quorum})
	}
	if err != nil {
		return nil, 0, err
	}
	ctx, cancel := ls.pool.WithTimeout(ctx, l.Timeout)
	defer cancel()
	err = ls.pool.RunWithPlan(ctx, key, l.Options, func(p quorum.Plan) error {
		lists, _, err := ls.fetchLists(ctx, p, l, b, "", func(id kv.NodeID) bool { return !slices.Contains(candidates, id) })
		for i := range lists {
			nodes = append(nodes, lists[i].From)
		}
		view = p.View.Digest()
		return err
	})
	slices.Sort(nodes)
	return nodes, view, err
}
