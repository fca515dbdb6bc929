package datacmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/kv"
)

// requestFlags are the options that get, put and delete share.
type requestFlags struct {
	N       int           `placeholder:"N" help:"Replication factor."`
	R       string        `placeholder:"R" help:"Read quorum: a number, one, quorum, all, each_quorum or local_quorum."`
	Sloppy  bool          `help:"Use fallback nodes in place of unreachable replicas (sloppy quorum)."`
	Timeout time.Duration `placeholder:"TIME" help:"Time limit for each attempt: seconds, or a duration such as 250ms."`
	Context string        `placeholder:"TOKEN" help:"Context token from an earlier response for this key."`
}

// readFlags are the options of a read.
type readFlags struct {
	requestFlags

	Hedge     string `placeholder:"WHEN" help:"Send extra reads to hide slow replicas: auto, off or all."`
	Exact     bool   `help:"Read linearizably. The bucket must have the property --home."`
	Monotonic bool   `help:"Repair replicas first, so that no later read with this quorum returns an older value."`
}

// writeFlags are the options of a write.
type writeFlags struct {
	requestFlags

	W       string `placeholder:"W" help:"Write quorum: a number, one, quorum, all, each_quorum or local_quorum."`
	Sync    *bool  `negatable:"" help:"Wait for fsync before acknowledging. --no-sync does not wait."`
	WriteID string `placeholder:"ID" help:"ID that makes this write safe to retry: a version 7 UUID."`
}

func (c readFlags) readOptions() client.Read {
	return client.Read{
		N: c.N, R: c.R, Sloppy: c.Sloppy, Timeout: c.Timeout, Hedge: c.Hedge, Monotonic: c.Monotonic,
		Exact: c.Exact, Context: c.Context,
	}
}

func (c writeFlags) writeOptions() (client.Write, error) {
	w := client.Write{N: c.N, W: c.W, R: c.R, Sloppy: c.Sloppy, Timeout: c.Timeout, Context: c.Context}
	if c.Sync != nil {
		w.Durability = client.Async
		if *c.Sync {
			w.Durability = client.Sync
		}
	}
	if c.WriteID != "" {
		id, err := kv.ParseWriteID(c.WriteID)
		if err != nil {
			return client.Write{}, base.Usagef("--write-id: %w", err)
		}
		w.WriteID = id
	}
	return w, nil
}

// PutCmd implements starling put.
type PutCmd struct {
	base.ClusterFlags
	base.OutputFlags
	writeFlags   `group:"request"`
	sessionFlags `group:"request"`
	traceFlags   `group:"request"`

	Key       base.KeyArg       `arg:"" help:"The key, as BUCKET/KEY."`
	Value     base.RawText      `arg:"" optional:"" help:"The value, or - to read it from standard input."`
	File      base.RawText      `placeholder:"FILE" help:"Read the value from this file."`
	Type      string            `placeholder:"TYPE" help:"Content type. Default: guessed from the file name and the content."`
	Meta      map[string]string `placeholder:"NAME=VALUE" help:"Metadata to store with the value."`
	Blind     bool              `help:"Do not read the key first. Unless the last write wins, existing values stay as siblings."`
	Overwrite bool              `help:"Replace all current values, without reading them first."`
	Exclusive bool              `help:"Write only if the key has no value. Only one concurrent writer succeeds."`
	TTL       time.Duration     `name:"ttl" placeholder:"TIME" help:"Expire the value after this time: seconds, or a duration such as 30d."`
}

// Help returns the long description that --help prints for the command.
func (*PutCmd) Help() string {
	return `Unless you give --context, --blind or --overwrite, the command reads the key first and replaces
the values that it finds, including siblings (values from concurrent writes). The new value
has only the metadata and the TTL that you give.

Examples:
  starling put carts/ann milk
  echo milk | starling put carts/ann - --w all
  starling put pictures/cat --file cat.png --n 5 --w 2
  starling put sessions/ann token --ttl 30m
  starling put locks/report n1 --exclusive --ttl 1m`
}

// WriteResult is the JSON output of put and delete.
type WriteResult struct {
	Bucket   string `json:"bucket"`
	Key      string `json:"key"` // percent-encoded, as in the path of a request
	Bytes    int    `json:"bytes,omitempty"`
	WriteID  string `json:"write_id"`
	Siblings int    `json:"siblings"`
	Context  string `json:"context"`
	ETag     string `json:"etag,omitempty"`

	Traces []AttemptTrace `json:"traces,omitempty"`
}

// Run stores the value.
func (c *PutCmd) Run(ctx context.Context, env *base.Env) error {
	data, err := readInput(env, "value", c.Value, c.File)
	if err != nil {
		return err
	}
	write, err := c.writeOptions()
	if err != nil {
		return err
	}
	write.Blind, write.Overwrite, write.Exclusive, write.TTL = c.Blind, c.Overwrite, c.Exclusive, c.TTL
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	v := client.Value{Data: data, ContentType: c.Type, Meta: c.Meta}
	if v.ContentType == "" {
		v.ContentType = guessContentType(string(c.File), data)
	}
	key := kv.Key(c.Key)
	traced, collector := c.startTracing(ctx, cl)
	done, err := runInSession(cl, c.Session, func(s valueClient) (client.Written, error) { return s.Put(traced, key, v, write) })
	traces := collector.reportTraces(ctx, env, c.OutputFlags, err)
	if err != nil {
		return err
	}
	warnAboutSiblings(env.Stderr, key, done)
	return c.Print(env.Stdout, newWriteResult(key, len(data), done, traces), func(p *base.Page) {
		p.Linef("stored %s, %s", key, humanize.IBytes(uint64(len(data))))
	})
}

// readInput returns the data that a command gets as an argument, on standard input, or in a file. noun names it in errors.
func readInput(env *base.Env, noun string, arg, file base.RawText) ([]byte, error) {
	switch {
	case (arg == nil) == (file == nil):
		return nil, base.Usagef("give the %s exactly once: as an argument, as - for standard input, or with --file", noun)
	case file != nil:
		return os.ReadFile(string(file))
	case string(arg) == "-":
		return io.ReadAll(env.Stdin)
	}
	return arg, nil
}

// guessContentType returns the content type that this system associates with the file's extension, or else
// the type detected from its data.
func guessContentType(name string, data []byte) string {
	if t := mime.TypeByExtension(filepath.Ext(name)); t != "" {
		return t
	}
	return http.DetectContentType(data)
}

func newWriteResult(key kv.Key, size int, d client.Written, traces []AttemptTrace) WriteResult {
	return WriteResult{
		Bucket: key.Bucket, Key: client.Escape(key.Name), Bytes: size,
		WriteID: d.WriteID.String(), Siblings: d.Siblings, Context: d.Context, ETag: d.ETag, Traces: traces,
	}
}

func warnAboutSiblings(w io.Writer, key kv.Key, d client.Written) {
	if d.Siblings > 1 {
		base.Printf(w, "%s has %d values now, because of a concurrent write: starling get %s shows them\n", key, d.Siblings, base.QuoteKey(key))
	}
}

// GetCmd implements starling get.
type GetCmd struct {
	base.ClusterFlags
	base.OutputFlags
	readFlags    `group:"request"`
	sessionFlags `group:"request"`
	traceFlags   `group:"request"`

	Key base.KeyArg `arg:"" help:"The key, as BUCKET/KEY."`
}

// Help returns the long description that --help prints for the command.
func (*GetCmd) Help() string {
	return `Writes the value to standard output unchanged. If concurrent writes have left several values
(siblings), they are summarized on standard error and the exit code is 4. Use -o json to get
all of them in full.

Examples:
  starling get carts/ann
  starling get carts/ann --r all --trace
  starling get pictures/cat --r 2 > cat.png`
}

// GetResult is the JSON output of get.
type GetResult struct {
	Bucket  string      `json:"bucket"`
	Key     string      `json:"key"` // percent-encoded, as in the path of a request
	Context string      `json:"context"`
	ETag    string      `json:"etag,omitempty"`
	Values  []valueJSON `json:"values"`

	Traces []AttemptTrace `json:"traces,omitempty"`
}

type valueJSON struct {
	Dot         string            `json:"dot,omitempty"`
	Modified    time.Time         `json:"modified"`
	Expires     time.Time         `json:"expires,omitzero"`
	ContentType string            `json:"content_type,omitempty"`
	Encoding    string            `json:"content_encoding,omitempty"`
	Meta        map[string]string `json:"meta,omitempty"`
	Checksum    string            `json:"checksum,omitempty"`
	Value       []byte            `json:"value"` // base64-encoded in JSON
}

// Run prints the value.
func (c *GetCmd) Run(ctx context.Context, env *base.Env) error {
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	key := kv.Key(c.Key)
	traced, collector := c.startTracing(ctx, cl)
	o, err := runInSession(cl, c.Session, func(s valueClient) (client.Object, error) { return s.Get(traced, key, c.readOptions()) })
	traces := collector.reportTraces(ctx, env, c.OutputFlags, err)
	if err != nil {
		return addCollectionHint(ctx, cl, key, err, func(kind string) string {
			return "starling " + kind + " list " + base.QuoteKey(key) + " shows it"
		})
	}
	if err := c.printObject(env, key, o, traces); err != nil {
		return err
	}
	if len(o.Siblings) > 1 {
		return base.WithExitCode(base.ExitSiblings, fmt.Errorf(
			"%s has %d values from concurrent writes; starling put %s VALUE replaces all of them with one",
			key, len(o.Siblings), base.QuoteKey(key)))
	}
	return nil
}

func (c *GetCmd) printObject(env *base.Env, key kv.Key, o client.Object, traces []AttemptTrace) error {
	switch {
	case c.IsJSON():
		result := newGetResult(key, o)
		result.Traces = traces
		return c.Print(env.Stdout, result, nil)
	case len(o.Siblings) > 1:
		return base.PrintPage(env.Stderr, func(p *base.Page) { printSiblings(p, o.Siblings) })
	}
	return base.WriteValue(env, o.Siblings[0].Data)
}

func newGetResult(key kv.Key, o client.Object) GetResult {
	out := GetResult{Bucket: key.Bucket, Key: client.Escape(key.Name), Context: o.Context, ETag: o.ETag, Values: []valueJSON{}}
	for _, s := range o.Siblings {
		out.Values = append(out.Values, valueJSON{
			Dot: s.Dot, Modified: s.Modified, Expires: s.Expires,
			ContentType: s.ContentType, Encoding: s.ContentEncoding, Meta: s.Meta, Checksum: s.Checksum, Value: s.Data,
		})
	}
	return out
}

func printSiblings(p *base.Page, siblings []client.Sibling) {
	p.AddRow("#", "MODIFIED", "TYPE", "SIZE", "PREVIEW")
	for i, s := range siblings {
		p.AddRow(i+1, s.Modified.UTC().Format(time.RFC3339), s.ContentType, humanize.IBytes(uint64(len(s.Data))), previewValue(s.Data))
	}
}

// previewValue returns the beginning of a value, quoted so that it is safe to print on a terminal.
func previewValue(data []byte) string {
	const limit = 32
	if len(data) <= limit {
		return strconv.QuoteToGraphic(string(data))
	}
	return strconv.QuoteToGraphic(string(data[:limit])) + " …"
}

// DeleteCmd implements starling delete.
type DeleteCmd struct {
	base.ClusterFlags
	base.CoverageFlags
	base.OutputFlags
	writeFlags   `group:"request"`
	sessionFlags `group:"request"`
	traceFlags   `group:"request"`

	Key       base.RawText `arg:"" help:"The key, as BUCKET/KEY. With --prefix, the bucket."`
	Prefix    base.RawText `excludes:"trace" placeholder:"TEXT" help:"Delete all keys with this prefix, with their collections."`
	Yes       bool         `help:"With --prefix: do not ask for confirmation."`
	Blind     bool         `help:"Do not check that the key has a value. A bucket that keeps siblings also needs --overwrite."`
	Overwrite bool         `help:"Delete all current values, and succeed even if there are none."`
	Items     bool         `help:"Delete the key's collections as well as all its values."`
}

// Help returns the long description that --help prints for the command.
func (*DeleteCmd) Help() string {
	return `Unless you give --context, the command deletes all values, including siblings. That is atomic
in a bucket with --home. Without --items, it fails if a collection remains under the key.

Examples:
  starling delete carts/ann
  starling delete carts/ann --w all
  starling delete carts/ann --items
  starling delete carts --prefix guest-`
}

// Run deletes the key.
func (c *DeleteCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Session != "" && (c.Prefix != nil || c.Items) {
		return base.Usagef("sessions cover no listings or collections: use --session without --prefix and --items")
	}
	if c.Prefix != nil {
		return c.deleteByPrefix(ctx, env)
	}
	var arg base.KeyArg
	if err := arg.Parse(string(c.Key)); err != nil {
		return base.Usagef("%w", err)
	}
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
	key := kv.Key(arg)
	traced, collector := c.startTracing(ctx, cl)
	done, err := runInSession(cl, c.Session, func(s valueClient) (client.Written, error) { return s.Delete(traced, key, write) })
	traces := collector.reportTraces(ctx, env, c.OutputFlags, err)
	remedy := "starling delete --items " + base.QuoteKey(key) + " deletes the key with its collections"
	if left, ok := errors.AsType[*kv.Error](err); ok && left.Code == kv.CodeWrongKind {
		problem, _, _ := strings.Cut(left.Message, ";") // the rest names the libraries' option
		return fmt.Errorf("delete %s: %s: %s", key, problem, remedy)
	}
	if err != nil {
		return addCollectionHint(ctx, cl, key, err, func(string) string { return remedy })
	}
	if done.Holds != "" {
		base.Printf(env.Stderr, "%s still has a %s: %s\n", key, strings.ReplaceAll(done.Holds, ", ", " and a "), remedy)
	}
	if done.Siblings > 0 {
		base.Printf(env.Stderr, "%s still has a value, because of a concurrent write: starling get %s shows it\n", key, base.QuoteKey(key))
	}
	return c.Print(env.Stdout, newWriteResult(key, 0, done, traces), func(p *base.Page) { p.Linef("deleted %s", key) })
}

// ExpireCmd implements starling expire.
type ExpireCmd struct {
	mutationCmd

	After string `arg:"" optional:"" help:"The TTL: seconds, a duration such as 30m, or never."`
}

// Help returns the long description that --help prints for the command.
func (*ExpireCmd) Help() string {
	return `When a key expires, its value and its collections are deleted. TTL is a number of seconds, a
duration such as 30m, or "never" to remove the expiry. Without it, the expiry is printed.

Examples:
  starling expire carts/ann 30m
  starling expire carts/ann
  starling expire carts/ann never`
}

// Run sets or prints the expiry of a key.
func (c *ExpireCmd) Run(ctx context.Context, env *base.Env) error {
	if c.After == "" && (c.W != "" || c.Sync != nil || c.WriteID != "") {
		return base.Usagef("--w, --sync and --write-id need a TTL: give one, or remove them")
	}
	after, err := c.parseTTL()
	if err != nil {
		return err
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		var at time.Time
		var err error
		if c.After == "" {
			at, err = cl.Expires(ctx, key, client.Read{N: c.N, Timeout: c.Timeout})
		} else {
			at, err = cl.Expire(ctx, key, after, write)
		}
		if err != nil {
			return err
		}
		out := struct {
			Expires *time.Time `json:"expires"` // null if the key never expires
		}{}
		text := key.String() + " does not expire"
		if !at.IsZero() {
			out.Expires = &at
			text = key.String() + " expires at " + at.UTC().Format(time.RFC3339)
		}
		return c.Print(env.Stdout, out, func(p *base.Page) { p.Linef("%s", text) })
	})
}

func (c *ExpireCmd) parseTTL() (time.Duration, error) {
	if c.After == "" || c.After == "never" {
		return 0, nil
	}
	d, err := base.ParseDuration(c.After)
	switch {
	case err != nil:
		return 0, base.Usagef("%w", err)
	case d <= 0:
		return 0, base.Usagef("invalid TTL %s: use at least one second, or never; starling delete --items deletes a key immediately", c.After)
	}
	return d, nil
}
