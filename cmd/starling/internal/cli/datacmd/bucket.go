package datacmd

import (
	"cmp"
	"context"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/backupcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/bytesize"
)

// BucketCmd implements starling bucket.
type BucketCmd struct {
	List   bucketListCmd           `cmd:"" default:"withargs" help:"List the buckets, with their keys and bytes (the default)."`
	Show   bucketShowCmd           `cmd:"" help:"Show a bucket's properties."`
	Set    bucketSetCmd            `cmd:"" help:"Create a bucket or change its properties."`
	Copy   backupcmd.BucketCopyCmd `cmd:"" help:"Copy a bucket's keys to another bucket, without stopping clients."`
	Delete bucketDeleteCmd         `cmd:"" help:"Delete a bucket's properties, and optionally its keys."`
}

// BucketResult is the JSON output for one bucket. Properties that use the cluster's default are omitted.
// Unlike the HTTP API, it always encodes r and w as strings.
type BucketResult struct {
	Bucket      string    `json:"bucket"`
	Policy      string    `json:"policy"`
	N           int       `json:"n,omitempty"`
	R           string    `json:"r,omitempty"`
	W           string    `json:"w,omitempty"`
	TTL         string    `json:"ttl,omitempty"`
	MaxValue    int       `json:"max_value,omitempty"`
	MaxSiblings int       `json:"max_siblings,omitempty"`
	Home        bool      `json:"home,omitempty"`
	Strict      bool      `json:"strict"`
	NInUse      []int     `json:"n_in_use,omitempty"`
	NPending    []string  `json:"n_pending,omitempty"`
	Modified    time.Time `json:"modified,omitzero"`
	Unheard     []string  `json:"unheard,omitempty"`

	HomeZone     string `json:"home_zone,omitempty"`
	ReplicasOnly bool   `json:"replicas_only,omitempty"`
	ReapAfter    string `json:"reap_after,omitempty"`
	Quota        uint64 `json:"quota,omitempty"`
}

func newBucketResult(b client.Bucket) BucketResult {
	return BucketResult{
		Bucket: b.Name, Policy: b.Policy, N: b.N, R: b.R, W: b.W, TTL: formatDuration(b.TTL), MaxValue: b.MaxValue, MaxSiblings: b.MaxSiblings,
		Home: b.Home, HomeZone: b.HomeZone, ReplicasOnly: b.ReplicasOnly, ReapAfter: formatDuration(b.ReapAfter), Quota: b.Quota,
		Strict: b.Strict, NInUse: b.NInUse, NPending: b.NPending, Modified: b.Modified, Unheard: b.Unheard,
	}
}

func formatDuration(d time.Duration) string {
	if d == 0 {
		return ""
	}
	return strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(d.String())
}

// propertyHeadings are the headings of the table cells that propertyCells returns.
var propertyHeadings = []any{"POLICY", "N", "R", "W", "TTL", "MAX VALUE", "MAX SIBLINGS", "HOME"}

// propertyCells formats a bucket's properties for a table. A dash means the cluster's default.
func (b BucketResult) propertyCells() []any {
	size, home := "-", "-"
	if b.MaxValue > 0 {
		size = humanize.IBytes(uint64(b.MaxValue))
	}
	if b.Home {
		home = "yes"
	}
	return []any{b.Policy, numberOrDash(b.N), orDash(b.R), orDash(b.W), orDash(b.TTL), size, numberOrDash(b.MaxSiblings), home}
}

func orDash(s string) string { return cmp.Or(s, "-") }

func numberOrDash(n int) string {
	if n == 0 {
		return "-"
	}
	return strconv.Itoa(n)
}

type bucketShowCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Name string `arg:"" help:"The bucket."`
}

// Run shows a bucket.
func (c *bucketShowCmd) Run(ctx context.Context, env *base.Env) error {
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	b, err := cl.Bucket(ctx, c.Name)
	if err != nil {
		return err
	}
	return c.Print(env.Stdout, newBucketResult(b), func(p *base.Page) { printBucket(p, b) })
}

// printBucket prints one bucket, followed by notes about its consistency and about changes in progress.
func printBucket(p *base.Page, b client.Bucket) {
	p.AddRow(append([]any{"BUCKET"}, propertyHeadings...)...)
	p.AddRow(append([]any{b.Name}, newBucketResult(b).propertyCells()...)...)
	if b.HomeZone != "" {
		p.Linef("home zone: %s", b.HomeZone)
	}
	if b.ReplicasOnly {
		p.Linef("replicas only: sloppy requests and those with a larger n are refused")
	}
	if b.ReapAfter != 0 {
		p.Linef("reap after: tombstones are kept for %s", formatDuration(b.ReapAfter))
	}
	if b.Quota != 0 {
		p.Linef("quota: %s", humanize.IBytes(b.Quota))
	}
	if !b.Strict {
		p.Linef("reads may miss recent writes, because r + w is not greater than n")
	}
	if len(b.NInUse) > 1 {
		all := make([]string, len(b.NInUse))
		for i, n := range b.NInUse {
			all[i] = strconv.Itoa(n)
		}
		p.Linef("n is changing: requests need a quorum for n=%s until the data is migrated on %s",
			strings.Join(all, " and n="), strings.Join(b.NPending, ", "))
	} else if len(b.NPending) > 0 {
		p.Linef("migrating to homes: keep all members up until the data is migrated on %s",
			strings.Join(b.NPending, ", "))
	}
	if len(b.Unheard) > 0 {
		p.Linef("not yet applied on %s: a node gets the change within seconds of becoming reachable", strings.Join(b.Unheard, ", "))
	}
}

type bucketSetCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Name        string         `arg:"" help:"The bucket."`
	Policy      string         `placeholder:"POLICY" help:"Conflict resolution: siblings or lww (last write wins)."`
	N           *int           `placeholder:"N" help:"Replication factor."`
	R           *string        `placeholder:"R" help:"Default read quorum: a number, one, quorum, all, each_quorum or local_quorum."`
	W           *string        `placeholder:"W" help:"Default write quorum, in the same form as --r."`
	TTL         *time.Duration `name:"ttl" placeholder:"TIME" help:"Default TTL for values written without one."`
	MaxValue    *int           `placeholder:"BYTES" help:"Maximum size of a value."`
	MaxSiblings *int           `placeholder:"COUNT" help:"Maximum number of siblings per key."`
	Home        bool           `help:"Make the bucket linearizable. This cannot be undone."`

	HomeZone     *string        `placeholder:"ZONE" help:"Zone in which a linearizable bucket prefers to have its homes."`
	ReplicasOnly *bool          `negatable:"" help:"Refuse sloppy requests and a larger n, so that garbage collection needs only replicas."`
	ReapAfter    *time.Duration `placeholder:"TIME" help:"Keep the bucket's tombstones for this long."`
	Quota        *quotaSize     `placeholder:"SIZE" help:"Refuse writes that add data once the bucket has about this size, such as 10GB."`
}

// quotaSize is the value of --quota, in bytes.
type quotaSize uint64

// UnmarshalText reads a number with a unit, or a large number of bytes. Empty text means no quota.
func (s *quotaSize) UnmarshalText(b []byte) error {
	n, err := bytesize.ParseFlag(cmp.Or(string(b), "0"))
	*s = quotaSize(n)
	return err
}

// Help returns the long description that --help prints for the command.
func (*bucketSetCmd) Help() string {
	return `Properties that you do not give keep their current values. To return a property to the
cluster's default, set it to 0 or to an empty string.

With the policy siblings, concurrent writes are all kept. With lww, the last write wins.
--home makes the bucket linearizable, so that counters and conditional writes are exact: one
replica, the key's home, orders its writes. This command cannot undo lww or --home.

Examples:
  starling bucket set previews --ttl 30m --policy lww
  starling bucket set ledger --n 5 --w 4
  starling bucket set orders --home
  starling bucket set orders --home-zone east --reap-after 10m
  starling bucket set uploads --quota 10GB
  starling bucket set ledger --w ''`
}

// Run creates or changes a bucket.
func (c *bucketSetCmd) Run(ctx context.Context, env *base.Env) error {
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	now, err := cl.Bucket(ctx, c.Name)
	if err != nil && !client.IsNotFound(err) {
		return err
	}
	p := now.Properties
	p.Policy = c.Policy
	setIfGiven(&p.N, c.N)
	setIfGiven(&p.R, c.R)
	setIfGiven(&p.W, c.W)
	setIfGiven(&p.TTL, c.TTL)
	setIfGiven(&p.MaxValue, c.MaxValue)
	setIfGiven(&p.MaxSiblings, c.MaxSiblings)
	setIfGiven(&p.HomeZone, c.HomeZone)
	setIfGiven(&p.ReapAfter, c.ReapAfter)
	setIfGiven(&p.ReplicasOnly, c.ReplicasOnly)
	setIfGiven(&p.Quota, (*uint64)(c.Quota))
	p.Home = p.Home || c.Home
	b, err := cl.PutBucket(ctx, c.Name, p)
	if err != nil {
		return err
	}
	if problem := findDatabaseProblem(ctx, c.ClusterFlags, b); problem != "" {
		base.Printf(env.Stderr, "warning: %s\n", problem)
	}
	return c.Print(env.Stdout, newBucketResult(b), func(p *base.Page) { printBucket(p, b) })
}

// setIfGiven copies a flag's value to a property if the flag was given.
func setIfGiven[T any](property, flag *T) {
	if flag != nil {
		*property = *flag
	}
}

type bucketDeleteCmd struct {
	base.ClusterFlags
	base.CoverageFlags
	base.OutputFlags

	Name     string `arg:"" help:"The bucket."`
	KeepKeys bool   `xor:"keys" help:"Keep the bucket's keys, which then use the cluster's defaults."`
	WithKeys bool   `xor:"keys" help:"Delete all the bucket's keys first. Run the command again to resume."`
	Yes      bool   `help:"With --with-keys: do not ask for confirmation."`
}

// Run deletes a bucket.
func (c *bucketDeleteCmd) Run(ctx context.Context, env *base.Env) error {
	if c.WithKeys {
		return c.deleteWithKeys(ctx, env)
	}
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	unheard, err := cl.DeleteBucket(ctx, c.Name, c.KeepKeys)
	if err != nil {
		return err
	}
	out := struct {
		Bucket  string   `json:"bucket"`
		Deleted bool     `json:"deleted"`
		Unheard []string `json:"unheard,omitempty"`
	}{c.Name, true, unheard}
	return c.Print(env.Stdout, out, func(p *base.Page) {
		p.Linef("bucket %s now uses the cluster's defaults", c.Name)
		if len(unheard) > 0 {
			p.Linef("not yet applied on %s", strings.Join(unheard, ", "))
		}
	})
}
