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
	"os"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// batchBytes is the size limit of an import request, unless it has only one line.
const batchBytes = 256 << 10

// IsExport reports whether the argument of starling import names standard input or a file, and not a directory.
func IsExport(path string) bool {
	info, err := os.Stat(path)
	return path == "-" || err == nil && !info.IsDir()
}

// Import holds the options for importing an export.
type Import struct {
	base.ClusterFlags
	base.OutputFlags

	Path   string // a file, or "-" for standard input
	Bucket string // the target; empty for the bucket that the export names
}

// importResult is the JSON output of an import.
type importResult struct {
	schema.ImportResult

	Bucket  string `json:"bucket"`
	Created bool   `json:"created"` // the bucket was created with the properties in the export
}

// Run imports the file. A regular file is checked completely before anything is written.
func (c Import) Run(ctx context.Context, env *base.Env) error {
	if c.Path == "-" {
		return c.importFrom(ctx, env, env.Stdin)
	}
	file, err := os.Open(c.Path)
	if err != nil {
		return base.Usagef("%w", err)
	}
	defer file.Close() //nolint:errcheck // the file is only read
	if info, err := file.Stat(); err == nil && info.Mode().IsRegular() {
		if err := checkFile(ctx, io.NewSectionReader(file, 0, info.Size())); err != nil {
			return base.Usagef("nothing was imported: %w", err)
		}
	}
	return c.importFrom(ctx, env, file)
}

func checkFile(ctx context.Context, in io.Reader) error {
	r, err := exportfile.NewReader(in)
	for err == nil {
		_, _, err = r.Next()
		err = cmp.Or(ctx.Err(), err)
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func (c Import) importFrom(ctx context.Context, env *base.Env, in io.Reader) error {
	r, err := exportfile.NewReader(in)
	if err != nil {
		return base.Usagef("nothing was imported: %w", err)
	}
	out := importResult{Bucket: cmp.Or(c.Bucket, r.Header.Bucket)}
	if err := (kv.Key{Bucket: out.Bucket, Name: "any"}).Validate(); err != nil {
		return base.Usagef("%w: choose the target with --bucket", err)
	}
	nodes, err := connect(ctx, env, c.ClusterFlags)
	if err != nil {
		return err
	}
	if out.Created, err = nodes.createBucket(ctx, out.Bucket, r.Header.Properties); err != nil {
		return err
	}
	progress := base.NewProgress(env, "imported", "keys", -1)
	err = sendBatches(r, func(firstLine int, body []byte) error {
		var done schema.ImportResult
		err := nodes.call(ctx, http.MethodPost, fmt.Sprintf("/import/%s?line=%d", out.Bucket, firstLine), body, &done)
		out.Keys, out.Expired = out.Keys+done.Keys, out.Expired+done.Expired
		progress.Add(done.Keys)
		return base.StripErrorCode(err)
	})
	progress.Close()
	if err != nil {
		return fmt.Errorf("the import is incomplete, and can safely be repeated: %w", err)
	}
	return c.Print(env.Stdout, out, func(p *base.Page) {
		if out.Created {
			p.Linef("created bucket %s with the exported properties", out.Bucket)
		} else if r.Header.Properties != nil {
			p.Linef("bucket %s already exists, and keeps its properties", out.Bucket)
		}
		p.Linef("keys imported into %s: %s, expired: %s", out.Bucket, humanize.Comma(int64(out.Keys)), humanize.Comma(int64(out.Expired)))
	})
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
		err = c.call(ctx, http.MethodPut, "/buckets/"+name, body, &struct{}{})
	}
	if err != nil {
		return false, fmt.Errorf("cannot create bucket %s with the exported properties: %w; create it first with starling bucket set", name, err)
	}
	return true, nil
}

// sendBatches passes the lines of r to sendBatch in order. A batch keeps the blank lines of the file, so that
// the node can report line numbers.
func sendBatches(r *exportfile.Reader, sendBatch func(firstLine int, body []byte) error) error {
	var body []byte
	var first, last int
	for {
		_, text, err := r.Next()
		done := errors.Is(err, io.EOF)
		if err != nil && !done {
			return base.Usagef("%w", err)
		}
		if body != nil && (done || len(body)+len(text) > batchBytes || r.Number-first >= schema.MaxImportLines) {
			if err := sendBatch(first, body); err != nil {
				return err
			}
			body = nil
		}
		if done {
			return nil
		}
		if body == nil {
			first, last = r.Number, r.Number
		}
		body = append(append(body, bytes.Repeat([]byte("\n"), r.Number-last)...), text...)
		last = r.Number
	}
}
