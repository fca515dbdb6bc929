package datacmd

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
)

// IndexCmd implements starling index.
type IndexCmd struct {
	Create indexCreateCmd `cmd:"" help:"Create an index on a JSON field, and wait until it is built."`
	List   indexListCmd   `cmd:"" help:"List a bucket's indexes, with the progress of their builds."`
	Drop   indexDropCmd   `cmd:"" help:"Remove an index. The documents stay."`
}

type indexCreateCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Bucket   string `arg:"" help:"The bucket."`
	Name     string `arg:"" help:"The name of the index."`
	JSON     string `name:"json" required:"true" placeholder:"POINTER" help:"The indexed field, as a JSON pointer such as /email."`
	Type     string `enum:"string,number" default:"string" help:"The type of the field: string or number."`
	PerGroup bool   `help:"Index each key group separately, so that a query reads only that group's replicas."`
	Unique   bool   `help:"Allow each value only once in a key group of a linearizable bucket. Implies --per-group."`
	NoWait   bool   `help:"Return without waiting for the build."`
}

// Help returns the long description that --help prints for the command.
func (*indexCreateCmd) Help() string {
	return `The nodes build the index in the background, even if the command is interrupted.

Examples:
  starling index create users email --json /email
  starling index create app~tag seen --json /last_seen --type number --per-group`
}

// Run creates an index.
func (c *indexCreateCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Unique && c.NoWait {
		return base.Usagef("--no-wait cannot be combined with --unique, which must wait for the search for duplicates: omit --no-wait")
	}
	return c.WithClient(ctx, func(cl *client.Client) error {
		wanted := client.Index{Name: c.Name, JSON: c.JSON, Type: client.IndexType(c.Type), PerGroup: c.PerGroup, Unique: c.Unique}
		if err := cl.CreateIndex(ctx, c.Bucket, wanted); err != nil {
			return err
		}
		status, err := c.awaitBuild(ctx, env, cl)
		if err != nil {
			return err
		}
		return c.Print(env.Stdout, status, func(p *base.Page) { printIndexes(p, []client.IndexStatus{status}) })
	})
}

// awaitBuild shows the progress of the build until it ends, or returns the current state with --no-wait.
func (c *indexCreateCmd) awaitBuild(ctx context.Context, env *base.Env, cl *client.Client) (client.IndexStatus, error) {
	progress, shown := base.NewProgress(env, "built", "percent", 100), 0
	defer progress.Close()
	for pause := 20 * time.Millisecond; ; pause = min(2*pause, 500*time.Millisecond) {
		all, err := cl.Indexes(ctx, c.Bucket)
		i := slices.IndexFunc(all, func(s client.IndexStatus) bool { return s.Name == c.Name })
		switch {
		case err != nil:
			return client.IndexStatus{}, fmt.Errorf("the index was created, but its progress is unknown: %w", err)
		case i < 0:
			return client.IndexStatus{}, fmt.Errorf("a node does not know index %s, which may have been dropped: see starling index list", c.Name)
		case all[i].Ready || c.NoWait:
			return all[i], nil
		}
		percent := max(shown, int(100*all[i].Progress))
		progress.Add(percent - shown)
		if shown = percent; deadline.Sleep(ctx, pause) != nil {
			return all[i], fmt.Errorf("interrupted at %d%%: the build continues, as starling index list shows", shown)
		}
	}
}

type indexListCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Bucket string `arg:"" help:"The bucket."`
}

// Run lists the indexes of a bucket.
func (c *indexListCmd) Run(ctx context.Context, env *base.Env) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		all, err := cl.Indexes(ctx, c.Bucket)
		if err != nil {
			return err
		}
		return c.Print(env.Stdout, all, func(p *base.Page) { printIndexes(p, all) })
	})
}

func printIndexes(p *base.Page, all []client.IndexStatus) {
	if len(all) == 0 {
		p.Linef("the bucket has no indexes")
		return
	}
	p.AddRow("INDEX", "JSON", "TYPE", "SCOPE", "STATE", "SKIPPED")
	for _, s := range all {
		scope, state := "bucket", "ready"
		switch {
		case s.Unique:
			scope = "unique in group"
		case s.PerGroup:
			scope = "group"
		}
		switch {
		case isUnverified(s):
			state = "unverified"
		case !s.Ready:
			state = fmt.Sprintf("building, %d%%", int(100*s.Progress))
		}
		p.AddRow(s.Name, base.Printable(s.JSON), s.Type, scope, state, humanize.Comma(s.Skipped))
	}
	if slices.ContainsFunc(all, func(s client.IndexStatus) bool { return s.Skipped > 0 }) {
		p.Linef("queries miss the skipped keys, whose values exceed the limits of an index or are unreadable: " +
			"find and shorten them as docs/reference/limits.md shows under Indexes")
	}
	if slices.ContainsFunc(all, isUnverified) {
		p.Linef("an unverified index may have duplicates: repeat its starling index create to get the result")
	}
}

// isUnverified reports whether a unique index is built, but not known to be free of duplicates. If it has some, only a request to create
// it ends that state.
func isUnverified(s client.IndexStatus) bool { return s.Unique && !s.Ready && s.Progress == 1 }

type indexDropCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Bucket string `arg:"" help:"The bucket."`
	Name   string `arg:"" help:"The name of the index."`
}

// Run drops an index.
func (c *indexDropCmd) Run(ctx context.Context, env *base.Env) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		if err := cl.DropIndex(ctx, c.Bucket, c.Name); err != nil {
			return err
		}
		result := map[string]string{"bucket": c.Bucket, "name": c.Name}
		return c.Print(env.Stdout, result, func(p *base.Page) { p.Linef("dropped index %s of bucket %s", c.Name, c.Bucket) })
	})
}
