// Package exportcmd implements starling export, and the form of starling import that reads a file. The nodes
// convert the data, one page per request. This package adds the header and the trailer.
package exportcmd

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/url"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// ExportCmd implements starling export.
type ExportCmd struct {
	base.ClusterFlags
	base.CoverageFlags

	Bucket string `arg:"" help:"The bucket."`
}

// Help returns the long description that --help prints for the command.
func (*ExportCmd) Help() string {
	return `Writes the bucket's properties and keys to standard output, for starling import or other
programs. Clients can keep running, but the export is not a snapshot.

Examples:
  starling export carts > carts.jsonl
  starling export carts | starling import - --bucket carts-copy`
}

// Run exports the bucket. It writes the trailer only after a success, so an import notices any failure.
func (c *ExportCmd) Run(ctx context.Context, env *base.Env) error {
	if err := (kv.Key{Bucket: c.Bucket, Name: "any"}).Validate(); err != nil {
		return base.Usagef("%w", err)
	}
	return withCluster(ctx, env, c.ClusterFlags, func(nodes *cluster) error { return c.exportBucket(ctx, env, nodes) })
}

func (c *ExportCmd) exportBucket(ctx context.Context, env *base.Env, nodes *cluster) (err error) {
	defer nodes.unread.PrintNote(env)
	header := exportfile.Header{Type: exportfile.TypeHeader, Format: exportfile.Format, Version: exportfile.Version, Bucket: c.Bucket}
	var exists bool
	if header.Properties, exists, err = nodes.inspectBucket(ctx, c.Bucket); err != nil {
		return err
	}
	if !exists && !mustBeCreated(c.Bucket) { // on a node before release 0.9, a listing can miss keys with a smaller n
		page, err := c.fetchPage(ctx, nodes, "")
		if exists = len(page.Lines) > 0 || page.Next != ""; err != nil {
			return base.StripErrorCode(err)
		}
	}
	if !exists {
		return base.WithExitCode(base.ExitNotFound,
			fmt.Errorf("bucket %s does not exist and has no keys: run starling bucket list to see the buckets", c.Bucket))
	}
	return c.writeLines(ctx, env, nodes, header)
}

func (c *ExportCmd) fetchPage(ctx context.Context, nodes *cluster, after string) (page schema.ExportPage, err error) {
	query, _ := url.ParseQuery("after=" + after + c.QuerySuffix()) // a cursor needs no escapes
	err = nodes.get(ctx, "/export/"+c.Bucket, query, &page)
	nodes.unread.Add(page.Unread)
	return page, err
}

func (c *ExportCmd) writeLines(ctx context.Context, env *base.Env, nodes *cluster, header exportfile.Header) (err error) {
	progress := base.NewProgress(env, "exported", "lines", -1)
	defer progress.Close()
	out := bufio.NewWriter(env.Stdout)
	encoder := json.NewEncoder(base.NewTextWriter(out, env.IsOutputTerminal))
	encoder.SetEscapeHTML(false)
	lines := 0
	err = encoder.Encode(header)
	for after, more := "", true; more && err == nil; more = after != "" {
		var page schema.ExportPage
		page, err = c.fetchPage(ctx, nodes, after)
		for _, line := range page.Lines {
			err = cmp.Or(err, encoder.Encode(line))
			progress.AddOne(len(line))
		}
		after, lines = page.Next, lines+len(page.Lines)
	}
	if err == nil {
		err = encoder.Encode(exportfile.Trailer{Type: exportfile.TypeEnd, Lines: &lines})
	}
	if err = cmp.Or(err, out.Flush()); err != nil {
		return fmt.Errorf("the export is incomplete: %w", base.StripErrorCode(err))
	}
	return nil
}
