package cli

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

type GetCmd struct {
	ClusterFlags
	OutputFlags
	readFlags

	Key KeyArg `arg:"" help:"BUCKET/KEY."`
}

// Help is the detail below the flags.
func (*GetCmd) Help() string {
	return `The value goes to standard output as it is. If there are several, they
are listed on standard error, and the exit code is 4; -o json prints all of
them whole.

Examples:
  starling get carts/ann
  starling get pictures/cat --r 2 > cat.png`
}

// GetResult is what a get prints as JSON.
type GetResult struct {
	Bucket  string      `json:"bucket"`
	Key     string      `json:"key"` // percent-encoded, as in the path of a request
	Context string      `json:"context"`
	ETag    string      `json:"etag,omitempty"`
	Values  []valueJSON `json:"values"`
}

type valueJSON struct {
	Dot         string            `json:"dot,omitempty"`
	Modified    time.Time         `json:"modified"`
	Expires     time.Time         `json:"expires,omitzero"`
	ContentType string            `json:"content_type,omitempty"`
	Meta        map[string]string `json:"meta,omitempty"`
	Checksum    string            `json:"checksum,omitempty"`
	Value       []byte            `json:"value"` // base64
}

// Run prints the value.
func (c *GetCmd) Run(ctx context.Context, env *Env) error {
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	key := kv.Key(c.Key)
	o, err := cl.Get(ctx, key, c.readOptions())
	if err != nil {
		return addCollectionHint(ctx, cl, key, err, func(kind string) string { return "starling " + kind + " list " + QuoteKey(key) + " shows it" })
	}
	if err := c.printObject(env, key, o); err != nil {
		return err
	}
	if len(o.Siblings) > 1 {
		return WithExitCode(ExitSiblings, fmt.Errorf(
			"%s has %d values, whose writers had not seen one another; starling put %s VALUE replaces all of them with one",
			key, len(o.Siblings), QuoteKey(key)))
	}
	return nil
}

func (c *GetCmd) printObject(env *Env, key kv.Key, o client.Object) error {
	switch {
	case c.IsJSON():
		return c.Print(env.Stdout, newGetResult(key, o), nil)
	case len(o.Siblings) > 1:
		return PrintPage(env.Stderr, func(p *Page) { printSiblings(p, o.Siblings) })
	}
	_, err := env.Stdout.Write(o.Siblings[0].Data)
	return err
}

func newGetResult(key kv.Key, o client.Object) GetResult {
	out := GetResult{Bucket: key.Bucket, Key: client.Escape(key.Name), Context: o.Context, ETag: o.ETag}
	for _, s := range o.Siblings {
		out.Values = append(out.Values, valueJSON{
			Dot: s.Dot, Modified: s.Modified, Expires: s.Expires,
			ContentType: s.ContentType, Meta: s.Meta, Checksum: s.Checksum, Value: s.Data,
		})
	}
	return out
}

func printSiblings(p *Page, siblings []client.Sibling) {
	p.AddRow("#", "MODIFIED", "TYPE", "SIZE", "BEGINS")
	for i, s := range siblings {
		p.AddRow(i+1, s.Modified.UTC().Format(time.RFC3339), s.ContentType, humanize.IBytes(uint64(len(s.Data))), previewValue(s.Data))
	}
}

// previewValue is the beginning of a value, in characters that a terminal can take.
func previewValue(data []byte) string {
	const limit = 32
	if len(data) <= limit {
		return strconv.QuoteToGraphic(string(data))
	}
	return strconv.QuoteToGraphic(string(data[:limit])) + " …"
}
