package client

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// List holds the options for [Client.List]. The zero List selects all keys and uses the defaults of the
// bucket or the cluster.
type List struct {
	Prefix string // list only names with this prefix
	After  string // list only names that follow this one in the order of the listing
	Limit  int    // maximum number of keys; 0 means no limit
	// Siblings restricts the list to keys that have several concurrent values.
	Siblings bool
	// N, R and Timeout have the same meaning as in [Read].
	N       int
	R       string
	Timeout time.Duration
	// Page is the number of keys to fetch per request, up to 1000.
	Page int
	// Start and End select the names from Start up to, but not including, End. An empty one sets no bound. Reverse lists the
	// highest name first.
	Start, End string
	Reverse    bool
	// AnyN, if not nil, makes the listing read all replicas that respond, and receives the nodes that were left out. Before
	// release 0.9, only such a listing finds all keys that were written with a smaller N.
	AnyN *Coverage
}

// Coverage says which replicas a listing has read. Concurrent listings must not share one.
type Coverage struct {
	Unread []string // the sorted names of the nodes that at least one page has done without
}

// List iterates over the keys of a bucket, sorted bytewise by name. It fetches pages as the loop proceeds, so
// it may not reflect keys that are written or deleted in the meantime. The iteration stops after an error. To
// resume it, call List again with the name of the last key as [List.After].
func (c *Client) List(ctx context.Context, bucket string, l List) iter.Seq2[Key, error] {
	return paginateList(ctx, bucket, l, c.ListPage)
}

// ListPage returns one page of [Client.List].
func (c *Client) ListPage(ctx context.Context, bucket string, l List) (Page[Key], error) {
	page, err := c.listEntries(ctx, bucket, l, "")
	return Page[Key]{Items: convertItems(page.Items, func(e Entry) Key { return e.Key }), Next: page.Next}, err
}

func paginateList[T any](
	ctx context.Context, bucket string, l List, load func(context.Context, string, List) (Page[T], error),
) iter.Seq2[T, error] {
	return paginate(Span{After: l.After, Limit: l.Limit}, func(left Span) (Page[T], error) {
		page := l
		page.After, page.Limit = left.After, left.Limit
		return load(ctx, bucket, page)
	})
}

// Entry is a key with its values, as returned by [Client.Scan]. A key that has only collections has no siblings.
type Entry struct {
	Object

	Key     Key
	Size    int64     // the total length of the values in bytes
	Holds   []string  // the types of the key's collections, such as "set"
	Expires time.Time // when the whole key expires; zero for never
}

// Scan is like [Client.List], but also returns the values of each key.
func (c *Client) Scan(ctx context.Context, bucket string, l List) iter.Seq2[Entry, error] {
	return paginateList(ctx, bucket, l, c.ScanPage)
}

// ScanPage returns one page of [Client.Scan].
func (c *Client) ScanPage(ctx context.Context, bucket string, l List) (Page[Entry], error) {
	return c.listEntries(ctx, bucket, l, includeValues)
}

// ScanMetadata is like [Client.Scan], but leaves out the Data of the values.
func (c *Client) ScanMetadata(ctx context.Context, bucket string, l List) iter.Seq2[Entry, error] {
	return paginateList(ctx, bucket, l, c.ScanMetadataPage)
}

// ScanMetadataPage returns one page of [Client.ScanMetadata].
func (c *Client) ScanMetadataPage(ctx context.Context, bucket string, l List) (Page[Entry], error) {
	return c.listEntries(ctx, bucket, l, includeMetadata)
}

func (c *Client) listEntries(ctx context.Context, bucket string, l List, include string) (Page[Entry], error) {
	page, err := c.fetchKeyPage(ctx, newListRequest(bucket, l.queryParams(include), l.Timeout), l.isAfterCursor)
	if l.AnyN != nil {
		l.AnyN.Unread = slices.Compact(slices.Sorted(slices.Values(slices.Concat(l.AnyN.Unread, page.Unread))))
	}
	return page.toEntries(bucket), err
}

const opList = "list"

// The values of the parameter include.
const (
	includeValues   = "values"
	includeMetadata = "metadata"
)

var errNoProgress = errors.New("the next page does not start after this one")

// keyPage is one page of the keys of a bucket.
type keyPage struct {
	Keys    []jsontext.Text `json:"keys"`
	Entries []objectJSON    `json:"entries"`
	Next    jsontext.Text   `json:"next"` // the next page starts after this name; empty on the last page
	Unread  []string        `json:"unread"`
}

func (p *keyPage) toEntries(bucket string) Page[Entry] {
	entries := make([]Entry, len(p.Keys))
	for i := range entries {
		entries[i] = p.buildEntry(bucket, i)
	}
	return Page[Entry]{Items: entries, Next: string(p.Next)}
}

func (p *keyPage) buildEntry(bucket string, i int) Entry {
	e := Entry{Key: Key{Bucket: bucket, Name: string(p.Keys[i])}}
	if i < len(p.Entries) {
		in := &p.Entries[i]
		e.Object, e.Holds, e.Expires = in.toObject(), in.Holds, in.Expires
		for _, v := range in.Values {
			e.Size += v.Length
		}
	}
	return e
}

func newListRequest(bucket string, params url.Values, timeout time.Duration) request {
	return request{
		op: opList, method: http.MethodGet, key: kv.Key{Bucket: bucket}, path: "/kv/" + bucket, query: params, timeout: attemptTimeout(timeout),
	}
}

// fetchKeyPage sends a listing or a query. It fails unless advances accepts the cursor of the next page.
func (c *Client) fetchKeyPage(ctx context.Context, req request, advances func(next string) bool) (p keyPage, err error) {
	res, err := c.do(ctx, req)
	if err != nil {
		return keyPage{}, err
	}
	if err = res.decodeJSON(&p); err == nil && p.Next != "" && !advances(string(p.Next)) {
		err = errNoProgress
	}
	if err != nil {
		return keyPage{}, &Error{Op: req.op, Key: req.key, Attempts: 1, Err: fmt.Errorf("read the list of keys: %w", err)}
	}
	if p.Next != "" {
		c.discovery.afterFirstPage.Do(c.discovery.startRound)
	}
	return p, nil
}

func (l List) isAfterCursor(name string) bool {
	if l.Reverse {
		return l.After == "" || name < l.After
	}
	return name > l.After
}

func (l List) queryParams(include string) url.Values {
	q := query{}
	q.setCommon(l.N, false, l.Timeout)
	q.set("r", l.R, l.R != "")
	q.set("prefix", l.Prefix, l.Prefix != "")
	q.setPage(l.After, l.Limit, l.Page)
	q.set("start", l.Start, l.Start != "")
	q.set("end", l.End, l.End != "")
	q.set("order", "desc", l.Reverse)
	q.set("include", include, include != "")
	q.set("siblings", "true", l.Siblings)
	q.set("any_n", "true", l.AnyN != nil)
	return url.Values(q)
}
