package datacmd

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/backupcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

// deleteByPrefix implements starling delete --prefix.
func (c *DeleteCmd) deleteByPrefix(ctx context.Context, env *base.Env) error {
	switch {
	case len(c.Prefix) == 0:
		return base.Usagef("--prefix is empty: to delete all keys, use starling bucket delete BUCKET --with-keys")
	case strings.Contains(string(c.Key), "/"):
		return base.Usagef("with --prefix, give only the bucket's name, as in starling delete carts --prefix guest-")
	case c.writeFlags != writeFlags{} || c.Blind:
		return base.Usagef("--prefix uses the bucket's settings: remove the options for a single write, such as --w and --context")
	}
	out, err := backupcmd.Drop{
		ClusterFlags: c.ClusterFlags, CoverageFlags: c.CoverageFlags, Bucket: string(c.Key), Prefix: string(c.Prefix), Yes: c.Yes,
	}.Run(ctx, env)
	if err != nil {
		return err
	}
	return cmp.Or(c.Print(env.Stdout, out, out.Describe), out.Err())
}

// deleteWithKeys implements starling bucket delete --with-keys.
func (c *bucketDeleteCmd) deleteWithKeys(ctx context.Context, env *base.Env) error {
	keys, err := backupcmd.Drop{ClusterFlags: c.ClusterFlags, CoverageFlags: c.CoverageFlags, Bucket: c.Name, Yes: c.Yes}.Run(ctx, env)
	if err != nil {
		return err
	}
	out := struct {
		backupcmd.DropResult

		Deleted bool     `json:"deleted"`
		Unheard []string `json:"unheard,omitempty"`
	}{DropResult: keys}
	if err = keys.Err(); err == nil {
		// The bucket has just been found empty. The node's own check is skipped, because it gives up after a
		// second of passing over tombstones.
		err = c.WithClient(ctx, func(cl *client.Client) (err error) {
			out.Unheard, err = cl.DeleteBucket(ctx, c.Name, true)
			return err
		})
	}
	if client.IsNotFound(err) {
		if keys.DeletedKeys == 0 {
			return base.WithExitCode(base.ExitNotFound, fmt.Errorf("bucket %s has no keys and no properties: see starling bucket list", c.Name))
		}
		err = nil // the bucket had keys, but no properties
	}
	out.Deleted = err == nil
	return cmp.Or(c.Print(env.Stdout, out, func(p *base.Page) {
		keys.Describe(p)
		if out.Deleted {
			p.Linef("bucket %s is deleted", c.Name)
		} else {
			p.Linef("bucket %s keeps its properties", c.Name)
		}
		if len(out.Unheard) > 0 {
			p.Linef("not yet applied on %s", strings.Join(out.Unheard, ", "))
		}
	}), err)
}
