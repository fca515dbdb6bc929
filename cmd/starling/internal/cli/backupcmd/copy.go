package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// BucketCopyCmd implements starling bucket copy.
type BucketCopyCmd struct {
	base.ClusterFlags
	base.CoverageFlags
	base.OutputFlags

	From    string `arg:"" help:"The source bucket."`
	To      string `arg:"" help:"The target bucket. If it has no keys, create it first with starling bucket set."`
	Missing bool   `xor:"keys" help:"Copy only keys that TO lacks, and that were not deleted there."`
	Delete  bool   `xor:"keys" help:"Delete the keys in TO that FROM lacks."`

	MaybeDeleted bool `needs:"missing" help:"With --missing: also copy keys whose deletion TO may have forgotten."`
	NonAtomic    bool `help:"Also write keys that need several steps, between which clients see a part of them."`
}

// Help returns the long description that --help prints for the command.
func (*BucketCopyCmd) Help() string {
	return `Keys that are identical in both buckets are skipped, and keys that differ are overwritten.
A second run is therefore fast, and resumes an interrupted copy. TO also gets the indexes of FROM.

Examples:
  starling bucket set jobs~one --policy lww --home
  starling bucket copy redis-0~one jobs~one
  starling bucket copy redis-0~one jobs~one --delete`
}

// copyResult is the JSON output of bucket copy.
type copyResult struct {
	From     string         `json:"from"`
	To       string         `json:"to"`
	Copied   int            `json:"copied"`
	Same     int            `json:"same"` // keys skipped as identical or, with --missing, as already in the target
	Deleted  int            `json:"deleted"`
	Failed   int            `json:"failed"`
	Failures []base.Failure `json:"failures,omitempty"`

	StayedDeleted int `json:"stayed_deleted,omitempty"` // see [schema.CopyResult]
}

// copyPageTimeout limits a request to copy one page of keys. It is longer than the node's own time limit for
// that.
const copyPageTimeout = schema.CopyTimeout + 15*time.Second

// Run copies a bucket page by page. Any member can copy a page, so the copy continues at another member if
// one fails.
func (c *BucketCopyCmd) Run(ctx context.Context, env *base.Env) error {
	nodes, err := Connect(ctx, c.ClusterFlags)
	if err != nil {
		return err
	}
	nodes.OnRetry = newRetryReporter(env)
	out := copyResult{From: c.From, To: c.To}
	var unread base.UnreadNodes
	defer unread.PrintNote(env)
	progress := base.NewProgress(env, "copied", "keys", -1)
	for after, more := "", true; more && err == nil; more = after != "" {
		page := schema.CopyResult{}
		err = nodes.CallAnyOwner(ctx, func(ctx context.Context, o cluster.Member) error {
			return base.CallJSONWithin(ctx, copyPageTimeout, http.MethodPost, o.URL+c.pagePath(after), &page)
		})
		out.addPage(page)
		unread.Add(page.Unread)
		progress.Add(page.Copied + page.Same + page.StayedDeleted + page.Deleted + len(page.Failed))
		after = string(page.Next)
	}
	progress.Close()
	if ctx.Err() != nil {
		return fmt.Errorf("interrupted after %s: run the same command again to resume", english.Plural(out.Copied+out.Same, "key", ""))
	}
	if err == nil {
		err = copyIndexes(ctx, nodes.Client, c.From, c.To, env.Stderr)
	}
	if reported, ok := errors.AsType[*kv.Error](err); ok {
		return base.WithExitCode(base.ExitCode(err), errors.New(reported.Message))
	}
	if err != nil {
		return err
	}
	if err := c.Print(env.Stdout, out, func(p *base.Page) { printCopyResult(p, out, c.Missing) }); err != nil {
		return err
	}
	if out.Failed > 0 {
		return errors.New("some keys were not copied: correct the listed failures before you run the command again")
	}
	return nil
}

// pagePath returns the request path that copies the next page of keys. The page starts after the given key.
func (c *BucketCopyCmd) pagePath(after string) string {
	path := fmt.Sprintf("/copy/%s?from=%s&after=%s&missing=%t&delete=%t",
		kv.EscapeName(c.To), kv.EscapeName(c.From), kv.EscapeName(after), c.Missing, c.Delete) + c.QuerySuffix()
	if c.MaybeDeleted {
		path += "&maybe_deleted=true"
	}
	if c.NonAtomic {
		path += "&" + schema.ParamNonAtomic + "=true"
	}
	return path
}

func (r *copyResult) addPage(page schema.CopyResult) {
	r.Copied, r.Same, r.Deleted, r.Failed = r.Copied+page.Copied, r.Same+page.Same, r.Deleted+page.Deleted, r.Failed+len(page.Failed)
	r.StayedDeleted += page.StayedDeleted
	for _, f := range page.Failed {
		r.Failures = append(r.Failures, base.Failure{Key: kv.Key{Bucket: r.From, Name: string(f.Key)}.String(), Error: f.Error})
	}
}

func printCopyResult(p *base.Page, r copyResult, missing bool) {
	same := "identical"
	if missing {
		same = "already present"
	}
	line := fmt.Sprintf("copied %s, %s %s", humanize.Comma(int64(r.Copied)), same, humanize.Comma(int64(r.Same)))
	if r.StayedDeleted > 0 {
		line += ", skipped as deleted in the target " + humanize.Comma(int64(r.StayedDeleted))
	}
	if r.Deleted > 0 {
		line += ", deleted " + humanize.Comma(int64(r.Deleted))
	}
	p.Linef("%s, failed %s", line, humanize.Comma(int64(r.Failed)))
	base.PrintFailures(p, r.Failures)
}
