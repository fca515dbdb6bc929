package data

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// This file deletes a page of keys: with DELETE /kv/{bucket} for applications, and with POST /drop/{bucket} for operators. The latter
// can also empty a bucket or only count its keys, and reports each key that fails.

// dropPageSize is the number of keys in a page of /drop/.
const dropPageSize = 500

// startCursor continues a delete from the beginning, for which an empty cursor cannot stand, because that ends the delete.
const startCursor = "\x00"

type dropParams struct {
	coordinator.List

	all, dryRun, quorumOnly bool
}

var (
	sharedDropParams = []parse.Param[dropParams]{
		{Name: paramPrefix, Set: func(p *dropParams, v string) error { p.Prefix = v; return nil }},
		{Name: paramAfter, Set: func(p *dropParams, v string) error { p.After = v; return nil }},
		{Name: schema.ParamQuorumOnly, Set: func(p *dropParams, v string) (err error) { p.quorumOnly, err = parse.Bool(v); return err }},
	}
	adminDropParams = append([]parse.Param[dropParams]{
		{Name: "all", Set: func(p *dropParams, v string) (err error) { p.all, err = parse.Bool(v); return err }},
		{Name: "dry_run", Set: func(p *dropParams, v string) (err error) { p.dryRun, err = parse.Bool(v); return err }},
	}, sharedDropParams...)
	deletePrefixParams = append([]parse.Param[dropParams]{
		{Name: paramLimit, Set: func(p *dropParams, v string) (err error) { p.Limit, err = parseKeyLimit(v); return err }},
		{Name: paramTimeout, Set: func(p *dropParams, v string) (err error) { p.Timeout, err = parse.Timeout(v); return err }},
		httpd.TraceParam[dropParams](),
	}, sharedDropParams...)
)

// droppedPage is the result of deleting a page of keys.
type droppedPage struct {
	schema.DropResult

	firstErr error // that of the first key in Failed
}

// deletePrefix handles DELETE /kv/{bucket}.
func (s *Service) deletePrefix(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, deletePrefixParams)
	if err != nil {
		return err
	}
	if p.Prefix == "" {
		return httpd.BadRequest("missing key: the path must end in /{bucket}/{key}, or have a prefix that is not empty; " +
			"to delete every key, use starling bucket delete --with-keys")
	}
	if err := x.RefuseKeyHeaders(); err != nil {
		return err
	}
	if p.After == startCursor {
		p.After = ""
	}
	page, err := s.dropPage(x, &p)
	if err != nil {
		return err
	}
	if page.firstErr != nil {
		return page.explainFailure()
	}
	if page.More {
		page.Next = cmp.Or(page.Next, startCursor)
	}
	x.RespondJSON(fasthttp.StatusOK, schema.DeletedPage{Deleted: page.Deleted, Next: page.Next, Unread: page.Unread})
	return nil
}

// explainFailure returns the error of the first key that has failed, as the error of the whole page.
func (d *droppedPage) explainFailure() error {
	cause, ok := errors.AsType[*kv.Error](d.firstErr)
	if !ok {
		return d.firstErr
	}
	e := *cause
	e.Outcome, e.Final = kv.Unknown, false
	e.Message = fmt.Sprintf("deleted %d of %d keys, so repeat the request; key %q failed: %s", d.Deleted, d.Found, d.Failed[0].Key, e.Message)
	return &e
}

// dropKeys handles POST /drop/{bucket}.
func (s *Service) dropKeys(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, adminDropParams)
	if err != nil {
		return err
	}
	if p.all == (p.Prefix != "") {
		return httpd.BadRequest("give either a prefix that is not empty, or all=true to delete every key of the bucket")
	}
	p.Limit = dropPageSize
	page, err := s.dropPage(x, &p)
	if err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, page.DropResult)
	return nil
}

// dropPage admits the request, lists a page of the bucket in its path, and deletes as many of the keys as the token's rate allows.
func (s *Service) dropPage(x *httpd.Exchange, p *dropParams) (out droppedPage, err error) {
	l := p.List
	if l.Bucket, err = parse.Bucket(x.Path); err != nil {
		return out, err
	}
	if err := x.AwaitSpareRate(); err != nil {
		return out, err
	}
	if l.Timeout, err = x.Enter(l.Timeout); err != nil {
		return out, err
	}
	defer x.Leave()
	timeout := coordinator.MaxTimeout
	if p.Timeout != 0 {
		timeout = l.Timeout
	}
	ctx, cancel := x.WithTimeout(timeout)
	defer cancel()
	l.Sweep = &coordinator.Sweep{QuorumOnly: p.quorumOnly, Alternative: schema.QuorumOnlyAdvice}
	// A failed delete may have left a tombstone on only one replica. That hides the key from a listing, but not from a read of
	// the other replicas, so the key must be deleted again.
	l.PartlyRemoved, l.ConfirmAbsence = !p.dryRun, true
	if b, _ := s.Buckets().Get(l.Bucket); b.HasHomes && !p.dryRun { // a home reads the values of the items that it removes
		l.Detail = coordinator.DetailItemSizes
	}
	page, err := s.KV.List(ctx, l)
	if err != nil {
		return out, err
	}
	if !p.dryRun {
		if n := x.LimitPage(len(page.Keys)); n < len(page.Keys) {
			page.Keys, page.Next = page.Keys[:n], page.Keys[n-1].Name
		}
	}
	out.DropResult = schema.DropResult{Failed: []schema.FailedKey{}, More: page.Next != "", Next: jsontext.Text(page.Next)}
	for i := range page.Keys {
		if !isPartlyRemoved(&page.Keys[i]) {
			out.Found++
		}
	}
	if !p.dryRun {
		x.Attempted = true
		s.deleteListed(ctx, &l, page.Keys, s.deleteTarget, &out)
	}
	out.Unread = l.Sweep.Unread()
	return out, nil
}

func (s *Service) deleteTarget(ctx context.Context, t wholekey.Target) (removed bool, err error) {
	return wholekey.Delete(ctx, s.KV, t)
}

// deleteListed deletes the keys that the listing l has returned, and records the results in out. If time
// runs out, it moves the cursor back, so that the next page begins with the first unfinished key.
func (s *Service) deleteListed(
	ctx context.Context, l *coordinator.List, keys []coordinator.ListedKey,
	deleteKey func(context.Context, wholekey.Target) (removed bool, err error), out *droppedPage,
) {
	writes := make([]wholekey.Write, len(keys))
	for i, k := range keys {
		writes[i] = wholekey.Write{
			Key: kv.Key{Bucket: l.Bucket, Name: k.Name}, Apply: deleteKey, OldLoad: wholekey.EstimateOldLoad(&k), IsInDoubt: k.IsDisputed,
		}
	}
	s.Keys.WritePage(ctx, wholekey.Page{Writes: writes, Sweep: l.Sweep})
	after, rewound := l.After, false
	for i, w := range writes {
		switch {
		case w.Err == nil && isPartlyRemoved(&keys[i]): // an earlier request has deleted it
		case w.Err == nil:
			out.Deleted++
		case rewound: // the next page lists this key again
		// The first key had all of the time. If that achieved nothing, it has failed, so every page makes progress.
		case w.IsLate && (i > 0 || w.Changed):
			rewound, out.More, out.Next = true, true, jsontext.Text(after)
		default:
			out.Failed, out.firstErr = append(out.Failed, schema.NewFailedKey(w.Key.Name, w.Err)), cmp.Or(out.firstErr, w.Err)
		}
		after = w.Key.Name
	}
}

func isPartlyRemoved(k *coordinator.ListedKey) bool { return k.IsDisputed && k.IsAbsent() }
