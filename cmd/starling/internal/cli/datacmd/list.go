package datacmd

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/jsontext"
)

// ListCmd implements starling list.
type ListCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Prefix   base.RawText  `placeholder:"TEXT" help:"List only the keys with this prefix."`
	Index    *string       `excludes:"siblings,n" placeholder:"NAME" help:"Select and sort the keys by their values in this index."`
	Equals   base.RawText  `needs:"index" excludes:"start,end" placeholder:"VALUE" help:"List only the keys with this indexed value."`
	Group    string        `needs:"index" placeholder:"TAG" help:"The key group, without braces, for an index that is per group."`
	After    base.RawText  `placeholder:"CURSOR" help:"Continue at the cursor that --limit has printed. Without --index, it may be any key."`
	Start    base.RawText  `placeholder:"KEY" help:"List only this key or indexed value, and higher ones."`
	End      base.RawText  `placeholder:"KEY" help:"List only the keys or indexed values below this one."`
	Reverse  bool          `help:"List the highest key or indexed value first."`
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
  starling list carts --siblings
  starling list users --index email --equals ann@example.com --values
  starling list app~tag --index seen --group acme --reverse --limit 50`
}

// ListResult is the JSON output of list.
type ListResult struct {
	Bucket  string          `json:"bucket"`
	Keys    []jsontext.Text `json:"keys"`
	Entries []entryJSON     `json:"entries,omitempty"` // with --long or --values
	Next    jsontext.Text   `json:"next,omitempty"`    // the cursor for --after, if --limit has ended the listing
}

type entryJSON struct {
	GetResult

	Size    int64     `json:"size"`
	Holds   []string  `json:"holds,omitempty"`
	Expires time.Time `json:"expires,omitzero"`
}

// Run prints the keys.
func (c *ListCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Index != nil && *c.Index == "" {
		return base.Usagef("--index is empty: give one of the names that starling index list prints, or omit it")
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
	printer := pagePrinter[client.Entry]{
		OutputFlags: c.OutputFlags, formatLine: c.formatEntry,
		loadPage: func(s client.Span) (client.Page[client.Entry], error) { return c.loadPage(ctx, cl, s, &covered) },
	}
	if c.IsJSON() {
		if err := c.prepareJSON(&printer); err != nil {
			return err
		}
	}
	return printer.printRange(env, client.Span{After: string(c.After), Limit: c.Limit})
}

// prepareJSON makes the printer write a [ListResult]. Entries come first, so that only their keys wait in memory.
func (c *ListCmd) prepareJSON(printer *pagePrinter[client.Entry]) error {
	bucket, err := encodeJSON(c.OutputFlags, c.Bucket)
	if !c.Long && !c.Values {
		printer.jsonHead = `{"bucket":` + string(bucket) + `,"keys":`
		printer.toJSON = func(e client.Entry) any { return jsontext.Text(e.Key.Name) }
		return err
	}
	keys := []jsontext.Text{}
	printer.jsonHead = `{"bucket":` + string(bucket) + `,"entries":`
	printer.jsonTail = func() ([]byte, error) {
		text, err := encodeJSON(c.OutputFlags, keys)
		return append([]byte(`,"keys":`), text...), err
	}
	printer.toJSON = func(e client.Entry) any {
		if keys = append(keys, jsontext.Text(e.Key.Name)); !c.Values {
			for i := range e.Siblings {
				e.Siblings[i].Data = nil // null in JSON, unlike an empty value
			}
		}
		return entryJSON{newGetResult(e.Key, e.Object), e.Size, e.Holds, e.Expires}
	}
	return err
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

// loadPage requests no more about each key than the flags ask for. Without --index, --n and --r, it reads all replicas that
// respond, and records the unread nodes in covered.
func (c *ListCmd) loadPage(
	ctx context.Context, cl *client.Client, span client.Span, covered *client.Coverage,
) (client.Page[client.Entry], error) {
	if c.Index != nil {
		return cl.QueryPage(ctx, c.Bucket, c.newQuery(span))
	}
	l := client.List{
		Prefix: string(c.Prefix), After: span.After, Limit: span.Limit, Siblings: c.Siblings, N: c.N, R: c.R, Timeout: c.Timeout,
		Start: string(c.Start), End: string(c.End), Reverse: c.Reverse,
	}
	if c.N == 0 && c.R == "" {
		l.AnyN = covered
	}
	switch {
	case c.Values:
		return cl.ScanPage(ctx, c.Bucket, l)
	case c.Long:
		return cl.ScanMetadataPage(ctx, c.Bucket, l)
	}
	keys, err := cl.ListPage(ctx, c.Bucket, l)
	page := client.Page[client.Entry]{Items: make([]client.Entry, len(keys.Items)), Next: keys.Next}
	for i, key := range keys.Items {
		page.Items[i].Key = key
	}
	return page, err
}

func (c *ListCmd) newQuery(span client.Span) client.Query {
	q := client.Query{
		Index: *c.Index, Group: c.Group, Equals: toBound(c.Equals), Start: toBound(c.Start), End: toBound(c.End), Reverse: c.Reverse,
		Prefix: string(c.Prefix), After: span.After, Limit: span.Limit, Detail: client.DetailKeys, R: c.R, Timeout: c.Timeout,
	}
	switch {
	case c.Values:
		q.Detail = client.DetailValues
	case c.Long:
		q.Detail = client.DetailMetadata
	}
	return q
}

// toBound returns nil if the flag is missing. An empty flag stands for the empty string. The node parses numbers.
func toBound(flag base.RawText) any {
	if flag == nil {
		return nil
	}
	return string(flag)
}
