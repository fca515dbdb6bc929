package cli

import (
	"bufio"
	"context"
	"fmt"
	"iter"
	"regexp"
	"strings"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
)

type ListCmd struct {
	ClusterFlags
	OutputFlags

	Prefix   RawText       `placeholder:"TEXT" help:"Only keys that begin with it."`
	After    RawText       `placeholder:"KEY" help:"Only keys behind this one."`
	Siblings bool          `help:"Only keys with several values."`
	Limit    int           `placeholder:"N" help:"So many keys at most."`
	N        int           `placeholder:"N" help:"Replicas."`
	R        string        `placeholder:"R" help:"Replicas of a key that must answer, as for get."`
	Timeout  time.Duration `placeholder:"TIME" help:"Time that the cluster has for a page of keys: seconds, or as 250ms."`

	Bucket string `arg:"" help:"BUCKET."`
}

// Help is the detail below the flags.
func (*ListCmd) Help() string {
	return `Keys are printed in bytewise order, one in a line: percent-encoded if they
hold what is not printable, or what looks percent-encoded.

Examples:
  starling list carts
  starling list carts --prefix a --limit 100
  starling list carts --siblings`
}

// ListResult is what a list prints as JSON.
type ListResult struct {
	Bucket string          `json:"bucket"`
	Keys   []jsontext.Text `json:"keys"`
}

// Run prints the keys.
func (c *ListCmd) Run(ctx context.Context, env *Env) error {
	if c.Limit < 0 {
		return Usagef("--limit=%d: use a number of keys, or leave it out for all", c.Limit)
	}
	if strings.Contains(c.Bucket, "/") {
		return Usagef("%s: name a bucket alone, such as carts; --prefix chooses among its keys", c.Bucket)
	}
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	keys := cl.List(ctx, c.Bucket, client.List{
		Prefix: string(c.Prefix), After: string(c.After), Siblings: c.Siblings, N: c.N, R: c.R, Timeout: c.Timeout, Page: min(c.Limit, 1000),
	})
	if c.IsJSON() {
		all := ListResult{Bucket: c.Bucket, Keys: []jsontext.Text{}}
		if err := c.forEachKey(keys, func(name string) { all.Keys = append(all.Keys, jsontext.Text(name)) }); err != nil {
			return err
		}
		return c.Print(env.Stdout, all, nil)
	}
	out := bufio.NewWriter(env.Stdout)
	err = c.forEachKey(keys, func(name string) { _, _ = fmt.Fprintln(out, Printable(name)) }) // Flush tells of errors
	if flushed := out.Flush(); err == nil {
		err = flushed
	}
	return err
}

// forEachKey calls fn with the names that the list has room for.
func (c *ListCmd) forEachKey(keys iter.Seq2[kv.Key, error], fn func(name string)) error {
	n := 0
	for key, err := range keys {
		if err != nil {
			return err
		}
		fn(key.Name)
		if n++; n == c.Limit {
			return nil
		}
	}
	return nil
}

// encodedByte is what percent-encoded names have, and no others that are printed.
var encodedByte = regexp.MustCompile(`%[0-9A-Fa-f]{2}`)

// Printable is the name of a key as a terminal can take it: different names look different.
func Printable(name string) string {
	if kv.Key.String(kv.Key{Name: name}) == "/"+name && !encodedByte.MatchString(name) {
		return name
	}
	return client.Escape(name)
}
