package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// Drop deletes the keys of a bucket that begin with Prefix, or all of them if Prefix is empty.
type Drop struct {
	base.ClusterFlags
	base.CoverageFlags

	Bucket, Prefix string
	Yes            bool // do not ask for confirmation
}

// DropResult is the JSON output of a [Drop].
type DropResult struct {
	Bucket      string         `json:"bucket"`
	DeletedKeys int            `json:"deleted_keys"`
	Failed      int            `json:"failed"`
	Failures    []base.Failure `json:"failures,omitempty"`
	KeysRemain  bool           `json:"keys_remain"` // keys failed, or were written meanwhile
}

// Run asks for confirmation, deletes the keys page by page, and then checks whether any remain.
func (d Drop) Run(ctx context.Context, env *base.Env) (DropResult, error) {
	out := DropResult{Bucket: d.Bucket}
	question := "Permanently delete bucket " + base.Printable(d.Bucket) + " and all its keys?"
	if d.Prefix != "" {
		question = fmt.Sprintf("Permanently delete all keys in bucket %s that begin with %q?", base.Printable(d.Bucket), d.Prefix)
	}
	if err := base.RequireConfirmation(env, d.Yes, question); err != nil {
		return out, err
	}
	var unread base.UnreadNodes
	defer unread.PrintNote(env)
	progress := base.NewProgress(env, "deleted", "keys", -1)
	defer progress.Close()
	record := func(page schema.DropResult) {
		out.DeletedKeys, out.Failed = out.DeletedKeys+page.Deleted, out.Failed+len(page.Failed)
		for _, f := range page.Failed {
			out.Failures = append(out.Failures, base.Failure{Key: kv.Key{Bucket: d.Bucket, Name: string(f.Key)}.String(), Error: f.Error})
		}
		unread.Add(page.Unread)
		progress.Add(page.Deleted)
	}
	var err error
	if d.Prefix != "" {
		err = d.WithClient(ctx, func(cl *client.Client) (err error) {
			out.KeysRemain, err = d.deleteAtClientPort(ctx, env, cl, record)
			return err
		})
	}
	if d.Prefix == "" || client.CodeOf(err) == kv.CodeBadRequest { // release 0.8 deletes a prefix only on the admin port
		out.KeysRemain, err = d.deleteAtAdminPort(ctx, env, record)
	}
	if err == nil {
		return out, nil
	}
	return out, explainDropError(ctx, err, out.DeletedKeys)
}

// deleteAtClientPort deletes the keys with the prefix, and passes each page to record. It then checks whether any keys remain.
func (d Drop) deleteAtClientPort(
	ctx context.Context, env *base.Env, cl *client.Client, record func(schema.DropResult),
) (keysRemain bool, err error) {
	reportRetry := newRetryReporter(env)
	for o, more := (client.PrefixDelete{QuorumOnly: d.QuorumOnly}), true; more; more = o.After != "" {
		err := cluster.CallWithRetries(ctx, reportRetry, func() error {
			page, err := cl.DeletePrefixPage(ctx, d.Bucket, d.Prefix, o)
			if err == nil {
				record(schema.DropResult{Deleted: page.Count, Unread: page.Unread})
				o.After = page.Next
			}
			return err
		})
		if err != nil {
			return false, err
		}
	}
	for _, err := range cl.List(ctx, d.Bucket, client.List{Prefix: d.Prefix, Limit: 1}) {
		if d.QuorumOnly && client.CodeOf(err) == kv.CodeQuorumUnreached { // a listing needs the nodes that the delete has done without
			break
		}
		return err == nil, err
	}
	return false, nil
}

// deleteAtAdminPort is like [Drop.deleteAtClientPort], but can also empty a bucket. Any member can delete a page, so it continues at
// another member if one fails.
func (d Drop) deleteAtAdminPort(ctx context.Context, env *base.Env, record func(schema.DropResult)) (keysRemain bool, err error) {
	nodes, err := Connect(ctx, d.ClusterFlags)
	if err == nil && d.Prefix == "" {
		err = nodes.checkDeletable(ctx, d.Bucket)
	}
	if err != nil {
		return false, err
	}
	nodes.OnRetry = newRetryReporter(env)
	err = d.requestPages(ctx, nodes, false, func(page schema.DropResult) bool {
		record(page)
		return true
	})
	if err != nil {
		return false, err
	}
	err = d.requestPages(ctx, nodes, true, func(page schema.DropResult) bool {
		record(page)
		keysRemain = page.Found > 0
		return !keysRemain
	})
	return keysRemain, err
}

// explainDropError adds the remedy to the error that has ended a drop.
func explainDropError(ctx context.Context, err error, deleted int) error {
	switch _, ok := errors.AsType[*kv.Error](err); {
	case ctx.Err() != nil:
		err = errors.New("interrupted")
	case ok && deleted == 0 && !cluster.IsRetryable(err): // there is nothing to resume, and the node has named the remedy
		return base.StripErrorCode(err)
	}
	return fmt.Errorf("%w; at least %s deleted: run the same command again to resume",
		base.StripErrorCode(err), english.Plural(deleted, "key was", "keys were"))
}

// requestPages deletes or only counts one page of keys after another, for as long as visit returns true.
func (d Drop) requestPages(ctx context.Context, nodes *Cluster, dryRun bool, visit func(schema.DropResult) bool) error {
	for after := ""; ; {
		path := fmt.Sprintf("/drop/%s?prefix=%s&all=%t&after=%s&dry_run=%t",
			kv.EscapeName(d.Bucket), kv.EscapeName(d.Prefix), d.Prefix == "", kv.EscapeName(after), dryRun) + d.QuerySuffix()
		var page schema.DropResult
		err := nodes.CallAnyOwner(ctx, func(ctx context.Context, o cluster.Member) error {
			return base.CallJSONWithin(ctx, copyPageTimeout, http.MethodPost, o.URL+path, &page)
		})
		if err != nil || !visit(page) || !page.More {
			return err
		}
		after = string(page.Next)
	}
}

// Describe adds the result to a page of output.
func (r DropResult) Describe(p *base.Page) {
	p.Linef("deleted %s, failed %s", humanize.Comma(int64(r.DeletedKeys)), humanize.Comma(int64(r.Failed)))
	base.PrintFailures(p, r.Failures)
}

// Err returns an error unless all keys are gone.
func (r DropResult) Err() error {
	switch {
	case r.Failed > 0:
		return errors.New("some keys were not deleted: correct the listed failures before you run the command again")
	case r.KeysRemain:
		return errors.New("some keys remain, because they were written meanwhile: stop their writers, and run the same command again")
	}
	return nil
}
