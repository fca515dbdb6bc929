package exportcmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/rowfile"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// A request takes no further key once it has batchBytes or batchLines. It takes the remaining lines of its last key up to
// wholeKeyBytes and wholeKeyLines, because a key that spans requests lacks its later parts in between.
const (
	batchBytes    = 256 << 10
	batchLines    = schema.MaxImportLines - wholeKeyLines
	wholeKeyBytes = 4 << 20
	wholeKeyLines = 50 // a node must write their items within one timeout
)

// lostResponseWait is how long after the start of a request a node may still be writing its lines.
const lostResponseWait = schema.TransferTimeout + 15*time.Second

// hasRoom reports whether a request with the given numbers of bytes and lines can take the next line.
func hasRoom(size, lines, maxLines int, next sourceLine) bool {
	if next.part > 0 {
		return size+len(next.text) < wholeKeyBytes && lines < schema.MaxImportLines && next.part%wholeKeyLines != 0
	}
	return size+len(next.text) < batchBytes && lines < maxLines
}

// Import holds the options for importing a file.
type Import struct {
	base.ClusterFlags
	base.OutputFlags

	Path   string // a file, or "-" for standard input
	Bucket string // the target; empty for the bucket that the export names
	// NonAtomic allows keys that need several writes.
	NonAtomic bool

	Rows *rowfile.Options // nil if the file is an export
}

// importResult is the JSON output of an import.
type importResult struct {
	schema.ImportResult

	Bucket  string `json:"bucket"`
	Created bool   `json:"created"` // the bucket was created with the properties in the export

	Notes []string `json:"notes,omitempty"` // what was skipped or assumed in a file of rows
}

// Run imports the file. A regular file is checked completely before anything is written.
func (c Import) Run(ctx context.Context, env *base.Env) error {
	if c.Path == "-" {
		return c.importFrom(ctx, env, env.Stdin, -1, 0)
	}
	file, err := os.Open(c.Path)
	if err != nil {
		return base.Usagef("%w", err)
	}
	defer file.Close() //nolint:errcheck // the file is only read
	keys, used := -1, bucket.Features(0)
	if info, err := file.Stat(); err == nil && info.Mode().IsRegular() {
		if keys, used, err = c.checkFile(ctx, env, io.NewSectionReader(file, 0, info.Size())); err != nil {
			return base.Usagef("nothing was imported: %w", err)
		}
		if c.Rows != nil { // searching for duplicates again would only cost memory
			c.Rows = new(*c.Rows)
			c.Rows.AllowDuplicates = true
		}
	}
	return c.importFrom(ctx, env, file, keys, used)
}

// checkFile reads the whole input, and returns the number of its keys and the features that they use.
func (c Import) checkFile(ctx context.Context, env *base.Env, in io.Reader) (keys int, used bucket.Features, err error) {
	progress := base.NewProgress(env, "checked", "keys", -1)
	defer progress.Close()
	from, err := openSource(in, c.Rows)
	for err == nil {
		var beginsKey bool
		if beginsKey, err = from.checkLine(); errors.Is(err, io.EOF) {
			return keys, from.features, nil
		}
		if beginsKey {
			keys++
			progress.Add(1)
		}
		err = cmp.Or(ctx.Err(), err)
	}
	return 0, 0, err
}

// importFrom imports the input, which has the given number of keys, or -1 if that is unknown.
func (c Import) importFrom(ctx context.Context, env *base.Env, in io.Reader, keys int, used bucket.Features) error {
	from, err := openSource(in, c.Rows)
	if err != nil {
		return base.Usagef("nothing was imported: %w", err)
	}
	out := importResult{Bucket: cmp.Or(c.Bucket, from.header.Bucket)}
	if err := (kv.Key{Bucket: out.Bucket, Name: "any"}).Validate(); err != nil {
		return base.Usagef("%w: choose the target with --bucket", err)
	}
	return withCluster(ctx, env, c.ClusterFlags, func(nodes *cluster) error {
		if err := nodes.checkLinks(ctx, out.Bucket, used); err != nil {
			return err
		}
		return c.importSource(ctx, env, nodes, from, keys, out)
	})
}

// importSource prepares the bucket that out names, imports the lines, and prints the result.
func (c Import) importSource(ctx context.Context, env *base.Env, nodes *cluster, from *source, keys int, out importResult) (err error) {
	if from.rows != nil {
		from.ttl, err = nodes.fetchDefaultTTL(ctx, out.Bucket)
	} else {
		out.Created, err = nodes.createBucket(ctx, out.Bucket, from.header.Properties)
	}
	if err != nil {
		return err
	}
	progress := base.NewProgress(env, "imported", "keys", keys)
	err = nodes.sendBatches(ctx, &batcher{from: from, allowsParts: c.NonAtomic}, out.Bucket, func(done schema.ImportResult) {
		out.Keys, out.Expired = out.Keys+done.Keys, out.Expired+done.Expired
		progress.Add(done.Keys + done.Expired)
	})
	progress.Close()
	if err != nil {
		return fmt.Errorf("the import is incomplete, and can safely be repeated: %w", err)
	}
	if from.rows != nil {
		out.Notes = from.rows.Notes()
	}
	return c.Print(env.Stdout, out, func(p *base.Page) {
		if out.Created {
			p.Linef("created bucket %s with the exported properties", out.Bucket)
		} else if from.header.Properties != nil {
			p.Linef("bucket %s already exists, and keeps its properties", out.Bucket)
		}
		p.Linef("keys imported into %s: %s, expired: %s", out.Bucket, humanize.Comma(int64(out.Keys)), humanize.Comma(int64(out.Expired)))
		for _, note := range out.Notes {
			p.Linef("note: %s", note)
		}
	})
}

// checkLinks refuses an import that a linked bucket would refuse halfway.
func (c *cluster) checkLinks(ctx context.Context, name string, used bucket.Features) error {
	if used == 0 {
		return nil
	}
	var list schema.BucketList
	if err := c.get(ctx, "/buckets", nil, &list); err != nil {
		return err
	}
	return bucket.LinkMode(list.Linked[name]).CheckFeatures(name, used)
}

// fetchDefaultTTL returns a bucket's default TTL, or 0. Nodes do not apply it to imported lines, because an
// export states its own expiry times. Rows state none, so they get it like any other write.
func (c *cluster) fetchDefaultTTL(ctx context.Context, name string) (time.Duration, error) {
	var properties schema.Bucket
	if err := c.get(ctx, "/buckets/"+name, nil, &properties); err != nil && !client.IsNotFound(err) {
		return 0, err
	}
	return time.ParseDuration(cmp.Or(string(properties.TTL), "0"))
}

// createBucket creates a bucket with the given properties, unless it already has properties or keys.
func (c *cluster) createBucket(ctx context.Context, name string, properties map[string]json.RawMessage) (created bool, err error) {
	if properties == nil {
		return false, nil
	}
	if _, exists, err := c.inspectBucket(ctx, name); err != nil || exists {
		return false, err
	}
	body, err := json.Marshal(properties)
	if err == nil {
		err = c.send(ctx, client.Call{Method: http.MethodPut, Path: "/buckets/" + name, Body: func() []byte { return body }}, &struct{}{})
	}
	if err != nil {
		return false, fmt.Errorf("cannot create bucket %s with the exported properties: %w; create it first with %s",
			name, base.StripErrorCode(err), shell.Command("starling bucket set %s", name))
	}
	return true, nil
}

// batcher divides the lines of a source into requests.
type batcher struct {
	from    *source
	pending []sourceLine // read, but not yet imported
	isAtEnd bool

	allowsParts bool // a key may span requests, and the nodes may write it in several steps
}

// fillBatch returns the body of the next request, and the position in the input of each of its lines. The lines stay pending.
// A request that ends within a key holds no other key.
func (b *batcher) fillBatch(maxLines int) (body []byte, numbers []int, err error) {
	var keyOffset, keyLine int // where the last key begins
	for {
		if len(numbers) == len(b.pending) {
			if err := b.readLine(); err != nil || b.isAtEnd {
				return body, numbers, err
			}
		}
		line := b.pending[len(numbers)]
		if body != nil && !hasRoom(len(body), len(numbers), maxLines, line) {
			if line.part > 0 && !b.allowsParts {
				return nil, nil, base.Usagef("line %d: %w", line.number, base.StripErrorCode(wholekey.ErrNeedsParts))
			}
			if line.part > 0 && keyLine > 0 {
				return body[:keyOffset], numbers[:keyLine], nil
			}
			return body, numbers, nil
		}
		if line.part == 0 {
			keyOffset, keyLine = len(body), len(numbers)
		}
		body, numbers = append(append(body, line.text...), '\n'), append(numbers, line.number)
	}
}

// finishBatch drops the lines of a request that has succeeded. If they began a key and had all expired, the target still has its
// old data. The key's next line then becomes part 0, so that it replaces that data.
func (b *batcher) finishBatch(lines int, done *schema.ImportResult) error {
	if b.pending = slices.Delete(b.pending, 0, lines); done.Expired == 0 || len(b.pending) == 0 || b.pending[0].part == 0 {
		return nil
	}
	next := &b.pending[0]
	line, err := exportfile.ParseLine(next.text)
	if err != nil || line.IsQueue() { // a list or stream expires as a whole
		return err
	}
	line.Part, line.Index, next.part, done.Expired = 0, 0, 0, 0
	next.text, err = exportfile.Encode(line)
	next.text = bytes.TrimSpace(next.text)
	return err
}

func (b *batcher) readLine() error {
	if b.isAtEnd {
		return nil
	}
	line, err := b.from.readLine()
	if b.isAtEnd = errors.Is(err, io.EOF); b.isAtEnd {
		return nil
	} else if err != nil {
		return base.Usagef("%w", err)
	}
	line.text = bytes.Clone(line.text) // the source may reuse its buffer
	b.pending = append(b.pending, line)
	return nil
}

// sendBatches imports the lines of a source in order, and passes the result of each request to report.
//
// A node slows down by itself, but a request may then take longer than its time limit. The same request would fail again,
// so the retry has a quarter of the lines. Later requests grow again.
//
// If a response is lost, the retry waits until the node's time limit has passed. Until then the node may still be writing, which
// would duplicate the siblings that the retry writes, or remove the later parts of a key.
func (c *cluster) sendBatches(ctx context.Context, b *batcher, name string, report func(schema.ImportResult)) error {
	call := client.Call{Method: http.MethodPost, Path: "/import/" + name}
	if b.allowsParts {
		call.Query = url.Values{schema.ParamNonAtomic: {"true"}}
	}
	for maxLines := batchLines; ; maxLines = min(maxLines+maxLines/4+1, batchLines) {
		body, numbers, err := b.fillBatch(maxLines)
		if err != nil || body == nil {
			return err
		}
		var began time.Time
		var last error
		call.Body = func() []byte {
			if began = time.Now(); message.IsOverload(last) {
				maxLines = max(len(numbers)/4, 1)
				body, numbers, _ = b.fillBatch(maxLines) // this reads no further line, so it cannot fail
			}
			return body
		}
		call.OnFailure = func(err error, isLost bool) {
			if last = err; isLost && ctx.Err() == nil {
				base.Printf(c.stderr, "%v\nwaiting up to %v, because the node may still be writing\n", err, lostResponseWait)
				_ = deadline.Sleep(ctx, time.Until(began.Add(lostResponseWait))) // the client notices an interruption
			}
		}
		var done schema.ImportResult
		if err := c.send(ctx, call, &done); err != nil {
			return renumberError(base.StripErrorCode(err), numbers)
		}
		if err := b.finishBatch(len(numbers), &done); err != nil {
			return err
		}
		report(done)
	}
}

// renumberError makes a node's error about a line of a request name the line of the input instead. The node
// cannot count those itself, because one line of the input may hold many rows.
func renumberError(err error, numbers []int) error {
	for i, number := range numbers {
		if cause, ok := strings.CutPrefix(err.Error(), fmt.Sprintf("line %d: ", i+1)); ok {
			return base.WithExitCode(base.ExitCode(err), fmt.Errorf("line %d: %s", number, cause))
		}
	}
	return err
}
