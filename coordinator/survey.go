package coordinator

import (
	"cmp"
	"context"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/readrepair"
)

// Survey asks the first n owners of a key in every active layout what they hold,
// for who repairs what differs. Owners that do not answer in good time are left
// out. ctx must carry a deadline.
func (c *Reader) Survey(ctx context.Context, key kv.Key, n int) (replies []readrepair.Reply, err error) {
	err = c.RunWithPlan(ctx, key, n, func(p Plan) error {
		found, err := c.Collect(ctx, p, ReadRequest{Key: key}.toAllOwners())
		replies = replies[:0]
		for _, r := range found.Replies {
			if r.Err == nil {
				replies = append(replies, readrepair.Reply{From: r.From, Record: r.Record, Standing: r.Standing, Reap: r.Reap})
			}
		}
		slices.SortFunc(replies, func(a, b readrepair.Reply) int { return cmp.Compare(a.From, b.From) })
		return err
	})
	return replies, err
}
