package backupcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// createIndexes gives a bucket those indexes of another whose names it does not use. The keys matter more, so it only reports an
// index that it cannot create. A unique one is an error instead, unless the bucket can have none.
func createIndexes(ctx context.Context, nodes *cluster.Client, to schema.Bucket, indexes []schema.Index, notes io.Writer) (failed error) {
	for _, x := range indexes {
		if hasIndex(to, x.Name) {
			continue
		}
		switch err := putIndex(ctx, nodes, to.Bucket, x); {
		case err == nil:
		case x.Unique && kv.Grouped(to.Bucket) && to.Home != nil && *to.Home:
			failed = errors.Join(failed, fmt.Errorf("bucket %s has its keys, but lacks the unique index %s on %s: %w; "+
				"add it with starling index create", to.Bucket, base.Printable(x.Name), base.Printable(x.JSON), err))
		default:
			warnOfMissingIndex(notes, to.Bucket, x, err)
		}
	}
	return failed
}

func hasIndex(b schema.Bucket, name string) bool {
	return slices.ContainsFunc(b.Indexes, func(x schema.Index) bool { return x.Name == name })
}

func warnOfMissingIndex(notes io.Writer, bucket string, x schema.Index, reason error) {
	base.Printf(notes, "warning: bucket %s lacks the index %s on %s: %v; add it with starling index create\n",
		bucket, base.Printable(x.Name), base.Printable(x.JSON), reason)
}

// putIndex creates an index. For a unique one, it repeats the request until the cluster has compared all keys.
func putIndex(ctx context.Context, nodes *cluster.Client, bucket string, x schema.Index) error {
	definition, err := json.Marshal(x)
	if err != nil {
		return err
	}
	return nodes.CallAnyOwner(ctx, func(ctx context.Context, o cluster.Member) error {
		for {
			err := nodes.PutJSON(ctx, o.URL+"/buckets/"+bucket+"/indexes/"+x.Name, definition, &struct{}{})
			if e, ok := errors.AsType[*kv.Error](err); !ok || !x.Unique || e.Code != kv.CodeNotReady || deadline.Sleep(ctx, time.Second) != nil {
				return err
			}
		}
	})
}

// copyIndexes gives the bucket to the indexes of the bucket from, except for those whose names it already uses.
func copyIndexes(ctx context.Context, nodes *cluster.Client, from, to string, notes io.Writer) error {
	documents, err := nodes.FetchBuckets(ctx)
	if err != nil {
		return fmt.Errorf("copy the indexes: %w", err)
	}
	all := parseBuckets(documents)
	return createIndexes(ctx, nodes, all.get(to), all[from].Indexes, notes)
}

// selectIndexes returns either the unique indexes of a bucket, or the others.
func selectIndexes(b schema.Bucket, unique bool) []schema.Index {
	return slices.DeleteFunc(slices.Clone(b.Indexes), func(x schema.Index) bool { return x.Unique != unique })
}

// restoreUniqueIndexes completes the restore of the selected bucket, or of all if that is empty. It follows the records, because a bucket
// with a unique index takes them only as new writes, which is slower. In the backup's own cluster, an operator may have dropped an index
// on purpose, so there only the created buckets get theirs.
func (s *Cluster) restoreUniqueIndexes(ctx context.Context, selected string, created []string, notes io.Writer) (failed error) {
	saved := parseBuckets(s.Manifest.Buckets)
	maps.DeleteFunc(saved, func(name string, b schema.Bucket) bool {
		return (selected != "" && name != selected) || len(selectIndexes(b, true)) == 0
	})
	if s.DryRun || len(saved) == 0 {
		return nil
	}
	documents, err := s.FetchBuckets(ctx)
	if err != nil {
		return fmt.Errorf("restore the unique indexes: %w", err)
	}
	present := parseBuckets(documents)
	for _, name := range slices.Sorted(maps.Keys(saved)) {
		to, exists := present[cmp.Or(s.Into, name)]
		for _, x := range selectIndexes(saved[name], true) {
			switch {
			case !exists || hasIndex(to, x.Name):
			case slices.Contains(created, to.Bucket) || s.Manifest.Cluster != s.ID():
				failed = errors.Join(failed, createIndexes(ctx, s.Client, to, []schema.Index{x}, notes))
			default:
				warnOfMissingIndex(notes, to.Bucket, x, errors.New("the backup has it, as a unique index"))
			}
		}
	}
	return failed
}
