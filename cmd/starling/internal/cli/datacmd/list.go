package datacmd

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// ListCmd implements starling list.
type ListCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Prefix   base.RawText  `placeholder:"TEXT" help:"List only the keys with this prefix."`
	After    base.RawText  `placeholder:"KEY" help:"List only the keys that follow this one."`
	Start    base.RawText  `placeholder:"KEY" help:"List only this key and higher ones."`
	End      base.RawText  `placeholder:"KEY" help:"List only the keys below this one."`
	Reverse  bool          `help:"List the highest key first."`
	Long     bool          `help:"Also print each key's types, value size and expiry."`
	Values   bool          `help:"Also print each key's values, quoted."`
	Siblings bool          `help:"List only the keys with several values."`
	Limit    int           `placeholder:"N" help:"Maximum number of keys."`
	N        int           `placeholder:"N" help:"Replication factor."`
	R        string        `placeholder:"R" help:"Read quorum: a number, one, quorum, all, each_quorum or local_quorum."`
	Timeout  time.Duration `placeholder:"TIME" help:"Time limit for each page of keys: seconds, or a duration such as 250ms."`

	Bucket string `arg:"" help:"The bucket."`
}

// Help returns the long description that --help prints for the command.
func (*ListCmd) Help() string {
	return `Prints one key per line, in byte order. A key is percent-encoded if it contains unprintable
characters or already looks percent-encoded. Tabs separate further columns.

Examples:
  starling list carts
  starling list carts --prefix a --limit 100
  starling list carts --start a --end n --reverse --values
  starling list carts --siblings`
}

// ListResult is the JSON output of list.
type ListResult struct {
	Bucket  string          `json:"bucket"`
	Keys    []jsontext.Text `json:"keys"`
	Entries []entryJSON     `json:"entries,omitempty"` // with --long or --values
}

type entryJSON struct {
	GetResult

	Size    int64     `json:"size"`
	Holds   []string  `json:"holds,omitempty"`
	Expires time.Time `json:"expires,omitzero"`
}

// Run prints the keys.
func (c *ListCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Limit < 0 {
		return base.Usagef("--limit=%d is negative: give a number of keys, or omit it to list all", c.Limit)
	}
	if strings.Contains(c.Bucket, "/") {
		return base.Usagef("invalid bucket %s: give only its name, such as carts, and select keys with --prefix", c.Bucket)
	}
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	var covered client.Coverage
	defer (*base.UnreadNodes)(&covered.Unread).PrintNote(env)
	if c.IsJSON() {
		all := ListResult{Bucket: c.Bucket, Keys: []jsontext.Text{}}
		if err := c.forEachEntry(ctx, cl, &covered, func(e client.Entry) { c.addEntry(&all, e) }); err != nil {
			return err
		}
		return c.Print(env.Stdout, all, nil)
	}
	out := bufio.NewWriter(env.Stdout)
	// a write error is reported later by Flush
	err = c.forEachEntry(ctx, cl, &covered, func(e client.Entry) { _, _ = fmt.Fprintln(out, c.formatEntry(e)) })
	return cmp.Or(err, out.Flush())
}

func (c *ListCmd) addEntry(all *ListResult, e client.Entry) {
	if all.Keys = append(all.Keys, jsontext.Text(e.Key.Name)); !c.Long && !c.Values {
		return
	}
	if !c.Values {
		for i := range e.Siblings {
			e.Siblings[i].Data = nil // null in JSON, unlike an empty value
		}
	}
	all.Entries = append(all.Entries, entryJSON{newGetResult(e.Key, e.Object), e.Size, e.Holds, e.Expires})
}

func (c *ListCmd) formatEntry(e client.Entry) string {
	line := base.Printable(e.Key.Name)
	if c.Long {
		types, expires := e.Holds, "-"
		if len(e.Siblings) > 0 {
			types = slices.Insert(types, 0, "value")
		}
		if !e.Expires.IsZero() {
			expires = e.Expires.UTC().Format(time.RFC3339)
		}
		line += fmt.Sprintf("\t%s\t%d\t%s", strings.Join(types, ","), e.Size, expires)
	}
	if c.Values {
		line += formatValueColumns(e.Siblings)
	}
	return line
}

// formatValueColumns returns each value in quotes, preceded by a tab.
func formatValueColumns(values []client.Sibling) string {
	var columns []byte
	for _, v := range values {
		columns = strconv.AppendQuoteToGraphic(append(columns, '\t'), string(v.Data))
	}
	return string(columns)
}

// forEachEntry calls fn with each selected key, up to --limit keys. Without --n and --r, it reads all replicas that
// respond, and records the unread nodes in covered.
func (c *ListCmd) forEachEntry(ctx context.Context, cl *client.Client, covered *client.Coverage, fn func(client.Entry)) error {
	l := client.List{
		Prefix: string(c.Prefix), After: string(c.After), Siblings: c.Siblings, N: c.N, R: c.R, Timeout: c.Timeout, Page: min(c.Limit, 1000),
		Start: string(c.Start), End: string(c.End), Reverse: c.Reverse,
	}
	if c.N == 0 && c.R == "" {
		l.AnyN = covered
	}
	n := 0
	for entry, err := range c.listEntries(ctx, cl, l) {
		if err != nil {
			return err
		}
		fn(entry)
		if n++; n == c.Limit {
			break
		}
	}
	return nil
}

// listEntries requests no more about each key than the flags ask for.
func (c *ListCmd) listEntries(ctx context.Context, cl *client.Client, l client.List) iter.Seq2[client.Entry, error] {
	switch {
	case c.Values:
		return cl.Scan(ctx, c.Bucket, l)
	case c.Long:
		return cl.ScanMetadata(ctx, c.Bucket, l)
	}
	return func(yield func(client.Entry, error) bool) {
		cl.List(ctx, c.Bucket, l)(func(key kv.Key, err error) bool { return yield(client.Entry{Key: key}, err) })
	}
}
