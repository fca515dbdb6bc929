package cli

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"iter"
	"math"
	"strconv"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
)

// itemFlags are what every request on what stands under a key may choose.
type itemFlags struct {
	N       int           `placeholder:"N" help:"Replicas."`
	Timeout time.Duration `placeholder:"TIME" help:"Time that the cluster has for one attempt: seconds, or as 250ms."`
}

// queryCmd is a command that reads what stands under a key.
type queryCmd struct {
	ClusterFlags
	OutputFlags
	itemFlags

	R   string `placeholder:"R" help:"Replicas that must answer, as for get."`
	Key KeyArg `arg:"" help:"BUCKET/KEY."`
}

func (c *queryCmd) readOptions() client.Read { return client.Read{N: c.N, R: c.R, Timeout: c.Timeout} }

// printCount prints how many items there are.
func (c *queryCmd) printCount(ctx context.Context, env *Env, of func(*client.Client) (int, error)) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		n, err := of(cl)
		if err != nil {
			return err
		}
		return c.Print(env.Stdout, map[string]int{"count": n}, func(p *Page) { p.Linef("%d", n) })
	})
}

// addCollectionHint adds to the error of a key that has no value the kind of the items under the key, if it
// has some, and a remedy in which KIND stands for it.
func addCollectionHint(ctx context.Context, cl *client.Client, key kv.Key, failed error, remedy func(kind string) string) error {
	if !client.IsNotFound(failed) {
		return failed
	}
	for _, kind := range []struct {
		name  string
		count func(context.Context, client.Read) (int, error)
	}{{"set", cl.Set(key).Count}, {"hash", cl.Hash(key).Count}, {"zset", cl.ZSet(key).Count}} {
		if n, err := kind.count(ctx, client.Read{}); err == nil && n > 0 {
			return fmt.Errorf("%w, but a %s: %s", failed, kind.name, remedy(kind.name))
		}
	}
	return failed
}

// mutationCmd is a command that changes what stands under a key.
type mutationCmd struct {
	ClusterFlags
	OutputFlags
	itemFlags

	W       string `placeholder:"W" help:"Replicas that must acknowledge, as for put."`
	Sync    *bool  `negatable:"" help:"Acknowledge when synced to disk, or when the operating system has it."`
	WriteID string `placeholder:"ID" help:"Name of this change, to repeat it: a UUID of version 7."`
	Key     KeyArg `arg:"" help:"BUCKET/KEY."`
}

// runMutation calls change with a client and what the flags choose.
func (c *mutationCmd) runMutation(ctx context.Context, change func(*client.Client, kv.Key, client.Write) error) error {
	w, err := writeFlags{requestFlags: requestFlags{N: c.N, Timeout: c.Timeout}, W: c.W, Sync: c.Sync, WriteID: c.WriteID}.writeOptions()
	if err != nil {
		return err
	}
	return c.WithClient(ctx, func(cl *client.Client) error { return change(cl, kv.Key(c.Key), w) })
}

// WithClient calls fn with a client of the cluster.
func (r ClusterFlags) WithClient(ctx context.Context, fn func(*client.Client) error) error {
	cl, err := r.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	return fn(cl)
}

// printChanged prints what a change of a collection did.
func (c *mutationCmd) printChanged(env *Env, done client.Changed, err error) error {
	if err != nil {
		return err
	}
	out := struct {
		Added   int                      `json:"added"`
		Removed int                      `json:"removed"`
		Values  map[string]client.Number `json:"values,omitempty"`
	}{done.Added, done.Removed, map[string]client.Number{}}
	for name, n := range done.Values {
		out.Values[jsontext.Name(name).JSON()] = n
	}
	return c.Print(env.Stdout, out, func(p *Page) {
		for _, n := range done.Values { // a command adds to one
			p.Linef("%v", n)
			return
		}
		p.Linef("%d added, %d removed", done.Added, done.Removed)
	})
}

// printRemoved prints how much a delete removed.
func (c *mutationCmd) printRemoved(env *Env, removed int, err error) error {
	if err != nil {
		return err
	}
	return c.Print(env.Stdout, map[string]int{"removed": removed}, func(p *Page) { p.Linef("%d removed", removed) })
}

// spanFlags choose a part of a collection.
type spanFlags struct {
	After RawText `placeholder:"NAME" help:"Only what comes behind this name."`
	Limit int     `placeholder:"N" help:"So many at most."`
}

func (c spanFlags) toSpan() (client.Span, error) {
	if c.Limit < 0 {
		return client.Span{}, Usagef("--limit=%d: use a number, or leave it out for all", c.Limit)
	}
	return client.Span{After: string(c.After), Limit: c.Limit}, nil
}

// printItems prints items as they come, one in a line, or all as JSON.
func printItems[T any](env *Env, p OutputFlags, items iter.Seq2[T, error], line func(T) string, asJSON func(T) any) error {
	if p.IsJSON() {
		all := []any{}
		for item, err := range items {
			if err != nil {
				return err
			}
			all = append(all, asJSON(item))
		}
		return p.Print(env.Stdout, map[string]any{"items": all}, nil)
	}
	out := bufio.NewWriter(env.Stdout)
	for item, err := range items {
		if err != nil {
			_ = out.Flush() // the first error counts
			return err
		}
		_, _ = fmt.Fprintln(out, line(item)) // Flush tells of errors
	}
	return out.Flush()
}

// strings are the texts of arguments.
func toStrings(args []RawText) []string {
	all := make([]string, len(args))
	for i, a := range args {
		all[i] = string(a)
	}
	return all
}

// parsePairs reads arguments of the form NAME=VALUE.
func parsePairs[V any](args []RawText, example string, value func(string) (V, error)) (map[string]V, error) {
	all := make(map[string]V, len(args))
	for _, a := range args {
		name, text, found := bytes.Cut(a, []byte("="))
		v, err := value(string(text))
		if _, twice := all[string(name)]; !found || err != nil || twice {
			return nil, Usagef("%q: write it as NAME=VALUE, each name once, such as %s", a, example)
		}
		all[string(name)] = v
	}
	return all, nil
}

func parseScore(text string) (float64, error) {
	score, err := strconv.ParseFloat(text, 64)
	if math.IsNaN(score) || math.IsInf(score, 0) {
		err = kv.ErrNotNumber
	}
	return score, err
}
