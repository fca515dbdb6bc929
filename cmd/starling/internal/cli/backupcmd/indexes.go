package backupcmd

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/node/api/schema"
)

// createIndexes gives a bucket the indexes of another. The keys matter more, so it only reports an index that it cannot create.
func createIndexes(ctx context.Context, nodes *cluster.Client, bucket string, indexes []schema.Index, notes io.Writer) {
	for _, x := range indexes {
		definition, err := json.Marshal(x)
		if err == nil {
			err = nodes.CallAnyOwner(ctx, func(ctx context.Context, o cluster.Member) error {
				return nodes.PutJSON(ctx, o.URL+"/buckets/"+bucket+"/indexes/"+x.Name, definition, &struct{}{})
			})
		}
		if err != nil {
			base.Printf(notes, "warning: bucket %s lacks the index %s on %s: %v; add it with starling index create\n",
				bucket, base.Printable(x.Name), base.Printable(x.JSON), err)
		}
	}
}

// copyIndexes gives the bucket to the indexes of the bucket from, except for those whose names it already uses.
func copyIndexes(ctx context.Context, nodes *cluster.Client, from, to string, notes io.Writer) error {
	documents, err := nodes.FetchBuckets(ctx)
	if err != nil {
		return fmt.Errorf("copy the indexes: %w", err)
	}
	all := parseBuckets(documents)
	createIndexes(ctx, nodes, to, slices.DeleteFunc(all[from].Indexes, func(x schema.Index) bool {
		return slices.ContainsFunc(all[to].Indexes, func(present schema.Index) bool { return present.Name == x.Name })
	}), notes)
	return nil
}
