package backupcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// bucketProperties holds the properties of buckets by name.
type bucketProperties map[string]schema.Bucket

// parseBuckets decodes properties in the format of GET /buckets, and skips any that are malformed.
func parseBuckets(documents []json.RawMessage) bucketProperties {
	all := make(bucketProperties)
	for _, document := range documents {
		var b schema.Bucket
		if json.Unmarshal(document, &b) == nil && b.Bucket != "" {
			all[b.Bucket] = b
		}
	}
	return all
}

func (p bucketProperties) has(name string) bool { return p[name].Bucket != "" }

// isShadowed reports whether a bucket is named for a Redis database that prefers another of the buckets.
func (p bucketProperties) isShadowed(name string) bool {
	_, _, shadowed := bucket.FindRedisRival(name, p.has)
	return shadowed
}

// get returns the properties of a bucket, or the defaults if it has none.
func (p bucketProperties) get(name string) schema.Bucket {
	if !p.has(name) {
		return schema.Bucket{Bucket: name, Policy: bucket.Siblings.String()}
	}
	return p[name]
}

// restoreBuckets creates the buckets that the restore needs, and returns their names. A dry run only returns
// the names. The argument selected is the bucket to restore, or empty for all buckets.
func (s *Cluster) restoreBuckets(ctx context.Context, selected string, notes io.Writer) (created []string, err error) {
	if err := s.checkLinks(ctx, selected); err != nil {
		return nil, err
	}
	missing, err := s.findMissingBuckets(ctx, selected)
	if err != nil {
		return nil, err
	}
	created = slices.Sorted(maps.Keys(missing))
	if s.DryRun {
		return created, nil
	}
	// The cluster refuses a bucket that would take over a Redis database, so create the preferred buckets first.
	preferred := slices.DeleteFunc(slices.Clone(created), missing.isShadowed)
	shadowed := slices.DeleteFunc(slices.Clone(created), func(name string) bool { return !missing.isShadowed(name) })
	for _, name := range slices.Concat(preferred, shadowed) {
		if err := s.createBucket(ctx, missing[name], notes); err != nil {
			return nil, fmt.Errorf("restore the properties of bucket %s: %w", name, err)
		}
		_ = createIndexes(ctx, s.Client, schema.Bucket{Bucket: name}, selectIndexes(missing[name], false), notes) // only a unique one can fail
	}
	return created, nil
}

// createBucket sets a bucket's properties. It leaves out a home zone that the cluster refuses, because a backup must
// also fit a cluster with other zones.
func (s *Cluster) createBucket(ctx context.Context, b schema.Bucket, notes io.Writer) error {
	b.Indexes = nil // release 0.8 refuses the field
	properties, err := json.Marshal(b)
	if err != nil {
		return err
	}
	err = s.CallAnyOwner(ctx, func(ctx context.Context, o cluster.Member) error {
		return s.PutJSON(ctx, o.URL+"/buckets/"+b.Bucket, properties, &struct{}{})
	})
	if reported, ok := errors.AsType[*kv.Error](err); ok && reported.Code == "refused" && b.HomeZone != "" {
		base.Printf(notes, "note: restoring bucket %s without home_zone=%s, which this cluster refuses\n", b.Bucket, b.HomeZone)
		b.HomeZone = ""
		return s.createBucket(ctx, b, notes)
	}
	return err
}

// findMissingBuckets returns the selected buckets of the backup that the cluster has never had. With
// --deleted, it includes those that were deleted after the backup. With --into, only that bucket counts.
func (s *Cluster) findMissingBuckets(ctx context.Context, selected string) (missing bucketProperties, err error) {
	if _, err := s.Summarize(ctx, []int{0}); err != nil { // called only to fetch the number of times that each bucket was deleted
		return nil, err
	}
	documents, err := s.FetchBuckets(ctx)
	if err != nil {
		return nil, err
	}
	present, saved := parseBuckets(documents), parseBuckets(s.Manifest.Buckets)
	if missing = maps.Clone(saved); s.Into != "" {
		if missing, err = s.planTargetBucket(ctx, saved, present, selected); err != nil {
			return nil, err
		}
		selected = s.Into
	}
	maps.DeleteFunc(missing, func(name string, _ schema.Bucket) bool {
		return s.skipLinked(name) || selected != "" && name != selected || present.has(name) || !s.WithDeleted && s.Deletes()[name] > 0
	})
	used := maps.Clone(missing)
	if selected == "" { // a bucket that its Redis database did not use in the backup need not be used here either
		maps.DeleteFunc(used, func(name string, _ schema.Bucket) bool { return saved.isShadowed(name) })
	}
	if err := checkRedisBuckets(used, present, s.Into != ""); err != nil {
		return nil, err
	}
	return missing, s.checkRedisSettings(ctx, used)
}

// planTargetBucket returns the properties with which to create the bucket of --into. It returns none if that
// bucket is already in use, because new properties would change the meaning of its keys.
func (s *Cluster) planTargetBucket(ctx context.Context, saved, present bucketProperties, selected string) (bucketProperties, error) {
	source, inUse := saved.get(selected), present.has(s.Into)
	// A bucket without properties can hold keys, unless it has key groups.
	if !inUse && !kv.Grouped(s.Into) {
		var page struct {
			Keys []json.RawMessage `json:"keys"`
			Next json.RawMessage   `json:"next"`
		}
		err := s.CallAnyOwner(ctx, func(ctx context.Context, o cluster.Member) error {
			return base.GetJSON(ctx, o.URL+"/kv/"+s.Into, &page)
		})
		if err != nil {
			return nil, fmt.Errorf("check whether bucket %s has keys: %w", s.Into, err)
		}
		inUse = len(page.Keys) > 0 || page.Next != nil
	}
	if inUse {
		return bucketProperties{}, checkCompatible(source, present.get(s.Into))
	}
	if source.Bucket = s.Into; kv.Grouped(s.Into) {
		source.Home = new(true)
	}
	return bucketProperties{s.Into: source}, nil
}

// checkCompatible returns an error if the target bucket cannot hold the source's data. Last write wins would
// drop siblings, siblings would bring back overwritten values, and lists and streams need a linearizable
// bucket.
func checkCompatible(source, target schema.Bucket) error {
	const remedy = "name a new bucket with --into, which the restore creates with the right properties"
	isLinearizable := func(b schema.Bucket) bool { return b.Home != nil && *b.Home }
	switch {
	case source.Policy != target.Policy:
		return base.Usagef("bucket %s has policy=%s, but %s in the backup has policy=%s: %s",
			target.Bucket, target.Policy, source.Bucket, source.Policy, remedy)
	case isLinearizable(source) && !isLinearizable(target):
		return base.Usagef("bucket %s is not linearizable, but %s in the backup is: run %s, or %s",
			target.Bucket, source.Bucket, shell.Command("starling bucket set %s --home", target.Bucket), remedy)
	}
	return nil
}

// checkRedisBuckets returns an error if creating the missing buckets would give a Redis database a second bucket.
// The database would use only one of them, and the keys of the other would seem to be lost.
func checkRedisBuckets(missing, present bucketProperties, renamed bool) error {
	for _, name := range slices.Sorted(maps.Keys(missing)) {
		switch db, rival, ok := bucket.FindRedisRival(name, present.has); {
		case ok && renamed:
			return base.Usagef("Redis database %d uses bucket %s, not %s: use %s", db, rival, name, shell.Flag("--into", rival))
		case ok:
			return base.Usagef("Redis database %d uses bucket %s, not %s: restore it with --database %[1]d %[4]s, and other buckets "+
				"with --bucket; or, if its current keys are not needed, first run %[5]s",
				db, rival, name, shell.Flag("--into", rival), shell.Command("starling bucket delete %s --with-keys", rival))
		}
	}
	return nil
}
