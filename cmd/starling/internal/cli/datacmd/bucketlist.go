package datacmd

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

// usageTimeout limits the wait for one node's list of buckets, for which it queries all other nodes.
const usageTimeout = 15 * time.Second

type bucketListCmd struct {
	base.ClusterFlags
	base.OutputFlags
}

// listedBucket is the JSON output for one bucket of a list. Usage is nil if no node could count the keys.
type listedBucket struct {
	BucketResult

	Defaults bool          `json:"defaults,omitempty"`
	Usage    *schema.Usage `json:"usage,omitempty"`
}

// Help returns the long description that --help prints for the command.
func (*bucketListCmd) Help() string {
	return `Lists every bucket that has keys or properties. Each key counts once, regardless of its
replicas, and a collection is one key. SIZE is the length of the names and values.
A ~ marks an estimate, and a dash means the cluster's default.`
}

// Run lists buckets.
func (c *bucketListCmd) Run(ctx context.Context, env *base.Env) error {
	endpoints, err := c.FindEndpoints(ctx)
	if err != nil {
		return err
	}
	list, usageErr := fetchUsage(ctx, endpoints)
	all := make([]listedBucket, len(list.Buckets))
	for i, b := range list.Buckets {
		all[i] = newListedBucket(b)
	}
	if usageErr != nil { // a node may still list the buckets that have properties
		if all, err = c.fetchProperties(ctx); err != nil {
			return err
		}
		base.Printf(env.Stderr, "only buckets with properties are listed, because no node could count keys: %v\n", usageErr)
	}
	for _, name := range slices.SortedFunc(maps.Keys(list.Silent), base.CompareNames) {
		base.Printf(env.Stderr, "%s did not count its keys, so any that only it stores are missing: %s\n", name, list.Silent[name])
	}
	return c.Print(env.Stdout, all, func(p *base.Page) {
		switch {
		case len(all) > 0:
			printBucketList(p, all)
		case usageErr == nil && len(list.Silent) == 0: // otherwise there may be buckets that no node has counted
			p.Linef("no bucket has keys or properties")
		}
	})
}

// fetchUsage returns the list of buckets from the first node that can provide it, or the last node's error.
func fetchUsage(ctx context.Context, endpoints []string) (list schema.BucketList, err error) {
	for _, endpoint := range endpoints {
		if err = base.CallJSONWithin(ctx, usageTimeout, http.MethodGet, endpoint+"/v1/buckets?usage=true", &list); err == nil {
			break
		}
	}
	return list, err
}

// fetchProperties returns the buckets that have properties, without their usage.
func (c *bucketListCmd) fetchProperties(ctx context.Context) ([]listedBucket, error) {
	all := []listedBucket{}
	err := c.WithClient(ctx, func(cl *client.Client) error {
		found, err := cl.Buckets(ctx)
		for _, b := range found {
			all = append(all, listedBucket{BucketResult: newBucketResult(b)})
		}
		return err
	})
	return all, err
}

func newListedBucket(b schema.ListedBucket) listedBucket {
	quota, _ := strconv.ParseUint(string(b.Quota), 10, 64) // an empty string means no quota
	return listedBucket{Defaults: b.Defaults, Usage: b.Usage, BucketResult: BucketResult{
		Bucket: b.Bucket.Bucket, Policy: b.Policy, N: b.N, R: string(b.R), W: string(b.W), TTL: string(b.TTL), MaxValue: b.MaxValue,
		MaxSiblings: b.MaxSiblings, Home: b.Home != nil && *b.Home, Strict: b.Strict, NInUse: b.NInUse, NPending: b.NPending,
		Modified: b.Modified, HomeZone: b.HomeZone, ReplicasOnly: b.ReplicasOnly, ReapAfter: string(b.ReapAfter), Quota: quota,
	}}
}

// describeQuota returns the text that follows the size of a bucket with a quota.
func (b listedBucket) describeQuota() string {
	switch {
	case b.Quota == 0:
		return ""
	case b.Usage == nil:
		return " of " + humanize.IBytes(b.Quota)
	}
	return fmt.Sprintf(" of %s (%d%%)", humanize.IBytes(b.Quota), 100*b.Usage.Bytes/b.Quota)
}

func printBucketList(p *base.Page, all []listedBucket) {
	p.AddRow(append([]any{"BUCKET", "KEYS", "SIZE"}, propertyHeadings...)...)
	for _, b := range all {
		keys, size := "?", "?"
		if b.Usage != nil {
			keys, size = humanize.Comma(int64(b.Usage.Keys)), humanize.IBytes(b.Usage.Bytes)
			if !b.Usage.Exact {
				keys, size = "~"+keys, "~"+size
			}
		}
		p.AddRow(append([]any{b.Bucket, keys, size + b.describeQuota()}, b.propertyCells()...)...)
	}
}
