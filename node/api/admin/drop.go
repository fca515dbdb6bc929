package admin

import (
	"context"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Deleter deletes a key's values and collections. It reports whether it removed anything, even if it then failed.
type Deleter func(ctx context.Context, t wholekey.Target) (removed bool, err error)

type dropParams struct {
	prefix, after           string
	all, dryRun, quorumOnly bool
}

var knownDropParams = []parse.Param[dropParams]{
	{Name: "prefix", Set: func(p *dropParams, v string) error { p.prefix = v; return nil }},
	{Name: paramAfter, Set: func(p *dropParams, v string) error { p.after = v; return nil }},
	{Name: schema.ParamQuorumOnly, Set: func(p *dropParams, v string) (err error) { p.quorumOnly, err = parse.Bool(v); return err }},
	{Name: "all", Set: func(p *dropParams, v string) (err error) { p.all, err = parse.Bool(v); return err }},
	{Name: "dry_run", Set: func(p *dropParams, v string) (err error) { p.dryRun, err = parse.Bool(v); return err }},
}

// dropKeys deletes one page of the keys of a bucket.
func (s *Service) dropKeys(x *httpd.Exchange) error {
	name, err := parseBucket(x.Path)
	if err != nil {
		return err
	}
	p, err := parse.Query(x.Query, knownDropParams)
	if err != nil {
		return err
	}
	if p.all == (p.prefix != "") {
		return httpd.BadRequest("give either a prefix that is not empty, or all=true to delete every key of the bucket")
	}
	if err := x.AwaitSpareRate(); err != nil {
		return err
	}
	if _, err := s.Server.Enter(x.User(), 0); err != nil {
		return err
	}
	defer x.Leave()
	ctx, cancel := x.WithTimeout(schema.CopyTimeout)
	defer cancel()
	l := newPageListing(name, p.after, newSweep(p.quorumOnly))
	// A failed delete may have left a tombstone on only one replica. That hides the key from a listing, but not from a read of
	// the other replicas, so the key must be deleted again.
	l.Prefix, l.PartlyRemoved, l.ConfirmAbsence = p.prefix, !p.dryRun, true
	if b, _ := s.Buckets.Table().Get(name); b.HasHomes && !p.dryRun { // a home reads the values of the items that it removes
		l.Detail = coordinator.DetailItemSizes
	}
	page, err := s.List(ctx, l)
	if err != nil {
		return err
	}
	if !p.dryRun {
		if n := x.LimitPage(len(page.Keys)); n < len(page.Keys) {
			page.Keys, page.Next = page.Keys[:n], page.Keys[n-1].Name
		}
	}
	out := schema.DropResult{Failed: []schema.FailedKey{}, More: page.Next != "", Next: jsontext.Text(page.Next)}
	for i := range page.Keys {
		if !isPartlyRemoved(&page.Keys[i]) {
			out.Found++
		}
	}
	if !p.dryRun {
		s.dropPage(ctx, l, page.Keys, &out)
	}
	out.Unread = l.Sweep.Unread()
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// dropPage deletes the keys that the listing l has returned, and records the results in out. If time
// runs out, it moves the cursor back, so that the next page begins with the first unfinished key.
func (s *Service) dropPage(ctx context.Context, l coordinator.List, keys []coordinator.ListedKey, out *schema.DropResult) {
	writes := make([]wholekey.Write, len(keys))
	for i, k := range keys {
		writes[i] = wholekey.Write{
			Key: kv.Key{Bucket: l.Bucket, Name: k.Name}, Apply: s.Delete, OldLoad: findOldLoad(&k), IsInDoubt: k.IsDisputed,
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
			out.Failed = append(out.Failed, newFailedKey(w.Key.Name, w.Err))
		}
		after = w.Key.Name
	}
}

func isPartlyRemoved(k *coordinator.ListedKey) bool { return k.IsDisputed && k.IsAbsent() }
