package cli

import (
	"context"

	"github.com/starling-kv/starling/kv"
)

type DeleteCmd struct {
	ClusterFlags
	OutputFlags
	writeFlags

	Key       KeyArg `arg:"" help:"BUCKET/KEY."`
	Blind     bool   `help:"Do not read first. A cluster refuses that without --overwrite."`
	Overwrite bool   `help:"Delete whatever is there, read or not."`
	Items     bool   `help:"Delete all that stands under the key: whatever value, and its sets and hashes."`
}

// Help is the detail below the flags.
func (*DeleteCmd) Help() string {
	return `Without --context or --overwrite it reads the key first and deletes what
it finds, siblings too.

Examples:
  starling delete carts/ann
  starling delete carts/ann --w all
  starling delete carts/ann --items`
}

// Run deletes the key.
func (c *DeleteCmd) Run(ctx context.Context, env *Env) error {
	write, err := c.writeOptions()
	if err != nil {
		return err
	}
	write.Blind, write.Overwrite, write.Items = c.Blind, c.Overwrite, c.Items
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	key := kv.Key(c.Key)
	done, err := cl.Delete(ctx, key, write)
	if err != nil {
		return addCollectionHint(ctx, cl, key, err, func(string) string {
			return "starling delete --items " + QuoteKey(key) + " deletes the key with its collections"
		})
	}
	if done.Siblings > 0 {
		Printf(env.Stderr, "%s still has a value, because somebody else wrote too: starling get %s shows it\n", key, QuoteKey(key))
	}
	return c.Print(env.Stdout, newWriteResult(key, 0, done), func(p *Page) { p.Linef("deleted %s", key) })
}
