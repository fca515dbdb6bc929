package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Copier copies the contents of one key to another, and reports whether that changed the target.
type Copier func(ctx context.Context, from wholekey.Source, to wholekey.Target, mode wholekey.CopyMode) (changed bool, err error)

// copyPageSize is the number of keys that one request of a copy handles.
const copyPageSize = 500

type copyParams struct {
	from, after          string
	missing, deleteExtra bool
	maybeDeleted         bool
	nonAtomic            bool
	quorumOnly           bool
	sweep                *coordinator.Sweep // shared by the source and the target
}

var knownCopyParams = []parse.Param[copyParams]{
	{Name: "from", Set: func(p *copyParams, v string) error { p.from = v; return nil }},
	{Name: paramAfter, Set: func(p *copyParams, v string) error { p.after = v; return nil }},
	{Name: schema.ParamQuorumOnly, Set: func(p *copyParams, v string) (err error) { p.quorumOnly, err = parse.Bool(v); return err }},
	{Name: "missing", Set: func(p *copyParams, v string) (err error) { p.missing, err = parse.Bool(v); return err }},
	{Name: "maybe_deleted", Set: func(p *copyParams, v string) (err error) { p.maybeDeleted, err = parse.Bool(v); return err }},
	{Name: schema.ParamNonAtomic, Set: func(p *copyParams, v string) (err error) { p.nonAtomic, err = parse.Bool(v); return err }},
	{Name: "delete", Set: func(p *copyParams, v string) (err error) { p.deleteExtra, err = parse.Bool(v); return err }},
}

// copyKeys copies one page of keys from one bucket to another.
func (s *Service) copyKeys(x *httpd.Exchange) error {
	to, err := parse.Bucket(x.Path)
	if err != nil {
		return err
	}
	p, err := parse.Query(x.Query, knownCopyParams)
	if err != nil {
		return err
	}
	if err := checkCopy(p, to); err != nil {
		return err
	}
	if err := httpd.AccessError(x.Visitor().CheckReadable(p.from, "")); err != nil {
		return err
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
	p.sweep = newSweep(p.quorumOnly)
	if err := s.checkTarget(ctx, p, to); err != nil {
		return err
	}
	keys, next, err := s.keysToCopy(ctx, p, to)
	if err == nil && p.after == "" {
		err = s.checkTargetLinks(keys, p.from, to)
	}
	if err != nil {
		return err
	}
	slices.SortFunc(keys, func(a, b keyToCopy) int { return strings.Compare(a.Name, b.Name) })
	if n := x.LimitPage(len(keys)); n < len(keys) {
		keys, next = keys[:n], keys[n-1].Name
	}
	out := s.copyAll(ctx, keys, p, to, next)
	out.Unread = p.sweep.Unread()
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// checkCopy validates the parameters of a copy.
func checkCopy(p copyParams, to string) error {
	if err := (kv.Key{Bucket: p.from, Name: "-"}).Validate(); err != nil {
		return httpd.BadRequest("parameter from: " + err.Error())
	}
	if p.from == to {
		return httpd.BadRequest("a bucket cannot be copied to itself: choose a different target")
	}
	if p.missing && p.deleteExtra {
		return httpd.BadRequest("missing=true and delete=true cannot be combined: choose one of them")
	}
	if p.maybeDeleted && !p.missing {
		return httpd.BadRequest("maybe_deleted=true applies only with missing=true: add that parameter, or remove this one")
	}
	return nil
}

// newPageListing returns the request for the next page of keys that a copy handles.
func newPageListing(name, after string, sweep *coordinator.Sweep) coordinator.List {
	return coordinator.List{Bucket: name, After: after, Limit: copyPageSize, Sweep: sweep}
}

func newSweep(quorumOnly bool) *coordinator.Sweep {
	return &coordinator.Sweep{QuorumOnly: quorumOnly, Alternative: schema.QuorumOnlyAdvice}
}

// checkTarget fails if a bucket has neither properties nor keys, not even deleted ones. Its name is then probably misspelled.
func (s *Service) checkTarget(ctx context.Context, p copyParams, to string) error {
	if e, known := s.Buckets.Table().Get(to); known && !e.Deleted {
		return nil
	}
	if to != kv.Ungrouped(to)+kv.GroupSlot { // such a bucket refuses all requests until it is created
		l := newPageListing(to, "", p.sweep)
		l.Limit, l.Removed = 1, true
		if page, err := s.List(ctx, l); err != nil || len(page.Keys) > 0 {
			return err
		}
	}
	return &kv.Error{Code: kv.CodeNotFound, Message: fmt.Sprintf("target bucket %s does not exist and has no keys: "+
		"create it with %s (for Redis clients: --policy lww --home)", to, shell.Command("starling bucket set %s --policy siblings", to))}
}

// checkTargetLinks refuses a copy if its first page shows that the target's links do not allow the source's data. On later pages,
// only the affected keys fail.
func (s *Service) checkTargetLinks(keys []keyToCopy, from, to string) error {
	table := s.Buckets.Table()
	source, _ := table.Get(from)
	hasItems := slices.ContainsFunc(keys, func(k keyToCopy) bool { return k.Items != 0 })
	return table.CheckFeatures(to, bucket.DataTypes.If(hasItems)|bucket.ValueTTL.If(source.TTL != 0))
}

// keyToCopy is a key that exists in the source bucket, the target bucket, or both.
type keyToCopy struct {
	coordinator.ListedKey

	onlyInTarget bool // the key is not in the source bucket
	inTarget     bool // the key has already been copied to the target bucket
	isDeleted    bool // the target bucket has only tombstones or expired data of the key
	isListed     bool // the target bucket has some record of the key
	oldLoad      int  // see [wholekey.Write.OldLoad]
}

// keysToCopy lists the next page of keys to copy or delete, and returns the cursor for the following page.
func (s *Service) keysToCopy(ctx context.Context, p copyParams, to string) (keys []keyToCopy, next string, err error) {
	l := newPageListing(p.from, p.after, p.sweep)
	l.Detail = coordinator.DetailItemSizes
	from, err := s.List(ctx, l)
	if err != nil {
		return nil, "", err
	}
	if e, known := s.Buckets.Table().Get(p.from); p.after == "" && from.Next == "" && len(from.Keys) == 0 && (!known || e.Deleted) {
		return nil, "", &kv.Error{Code: kv.CodeNotFound, Message: fmt.Sprintf(
			"source bucket %s does not exist and has no keys: run starling bucket list to see the buckets", p.from)}
	}
	var target coordinator.ListResult
	l = newPageListing(to, p.after, p.sweep)
	l.Removed = p.missing
	if slices.ContainsFunc(from.Keys, func(k coordinator.ListedKey) bool { return k.Items != 0 }) {
		l.Detail = coordinator.DetailItemSizes // only a listing can measure the target's collections
	}
	switch {
	case p.missing || p.deleteExtra:
		target, err = s.List(ctx, l)
	case l.Detail == coordinator.DetailItemSizes:
		target, err = s.List(ctx, l)
		target.Next = "" // the page needs no knowledge of the target's further keys
	case p.sweep != nil: // only to find out which replicas the writes need
		_, err = s.List(ctx, coordinator.List{Bucket: to, Limit: 1, Removed: true, Sweep: p.sweep})
	}
	if err != nil {
		return nil, "", err
	}
	keys, next = mergeKeyLists(from, target, p.deleteExtra)
	return keys, next, nil
}

// mergeKeyLists merges a page of the source bucket with a page of the target bucket, up to the last name that
// both pages cover. It includes keys that exist only in the target if deleteExtra is true.
func mergeKeyLists(from, target coordinator.ListResult, deleteExtra bool) (keys []keyToCopy, next string) {
	next = from.Next
	if target.Next != "" && (next == "" || target.Next < next) {
		next = target.Next
	}
	inTarget := make(map[string]coordinator.ListedKey, len(target.Keys))
	for _, k := range target.Keys {
		inTarget[k.Name] = k
	}
	for _, k := range from.Keys {
		other, ok := inTarget[k.Name]
		// While a large collection is being copied, the target key also holds a placeholder value that marks
		// it as incomplete. So a key with both a value and items does not count as already copied.
		keys = append(keys, keyToCopy{
			ListedKey: k, inTarget: ok && (other.Values == 0 || other.Items == 0), isDeleted: ok && other.IsAbsent(), isListed: ok,
			oldLoad: wholekey.EstimateOldLoad(&other),
		})
		delete(inTarget, k.Name)
	}
	for _, k := range target.Keys {
		if _, only := inTarget[k.Name]; only && deleteExtra {
			keys = append(keys, keyToCopy{ListedKey: k, onlyInTarget: true, oldLoad: wholekey.EstimateOldLoad(&k)})
		}
	}
	return slices.DeleteFunc(keys, func(k keyToCopy) bool { return next != "" && k.Name > next }), next
}

func (p *copyParams) chooseMode(k *keyToCopy) wholekey.CopyMode {
	switch {
	case !p.missing:
		return wholekey.CopyAlways
	case p.maybeDeleted || k.isListed:
		return wholekey.CopyIfMissing
	}
	return wholekey.CopyIfNeverDeleted
}

// planCopy returns the write that makes a key of the target equal to that of the source.
func (s *Service) planCopy(k *keyToCopy, p *copyParams, to string) wholekey.Write {
	from, load := wholekey.Source{Bucket: p.from, ListedKey: k.ListedKey}, wholekey.EstimateListedLoad(&k.ListedKey)
	if k.onlyInTarget { // the source is read all the same, in case a client has just created the key
		from.ListedKey, load = coordinator.ListedKey{Name: k.Name}, 0
	}
	w := wholekey.Write{
		Key: kv.Key{Bucket: to, Name: k.Name}, Load: load, OldLoad: k.oldLoad,
		Apply: func(ctx context.Context, t wholekey.Target) (bool, error) {
			t.AllowsParts = p.nonAtomic
			return s.Copy(ctx, from, t, p.chooseMode(k))
		},
	}
	if !from.IsPlain() {
		w.Source = from.Key()
	}
	return w
}

// planCopies returns the writes for the keys that the copy does not skip, in order.
func (s *Service) planCopies(keys []keyToCopy, p *copyParams, to string) (writes []wholekey.Write) {
	for i := range keys {
		if !keys[i].inTarget || !p.missing {
			writes = append(writes, s.planCopy(&keys[i], p, to))
		}
	}
	return writes
}

// copyAll copies the sorted keys of a page that ends at the cursor next. If time runs out, it moves the cursor back, so that
// the next page begins with the first unfinished key.
func (s *Service) copyAll(ctx context.Context, keys []keyToCopy, p copyParams, to, next string) schema.CopyResult {
	writes := s.planCopies(keys, &p, to)
	s.Keys.WritePage(ctx, wholekey.Page{Writes: writes, Sweep: p.sweep, ReadsItemValues: true})
	out, rewound := schema.CopyResult{Failed: []schema.FailedKey{}, Next: jsontext.Text(next)}, false
	for i := range keys {
		var w wholekey.Write
		if len(writes) > 0 && writes[0].Key.Name == keys[i].Name {
			w, writes = writes[0], writes[1:]
		}
		switch {
		case w.Err == nil && w.Changed && keys[i].onlyInTarget:
			out.Deleted++
		case rewound: // the next page lists and counts this key again
		case w.IsLate && i > 0: // the first key had all of the time, so it has failed, and every page makes progress
			rewound, out.Next = true, jsontext.Text(keys[i-1].Name)
		case w.Err != nil:
			out.Failed = append(out.Failed, schema.NewFailedKey(w.Key.Name, w.Err))
		case w.Changed:
			out.Copied++
		case keys[i].isDeleted:
			out.StayedDeleted++
		default:
			out.Same++
		}
	}
	return out
}
