package client

import (
	"context"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// List holds the options for [Client.List]. The zero List selects all keys and uses the defaults of the
// bucket or the cluster.
type List struct {
	Prefix string // list only names with this prefix
	After  string // list only names that follow this one in the order of the listing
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
	return func(yield func(Key, error) bool) {
		c.listEntries(ctx, bucket, l, "")(func(e Entry, err error) bool { return yield(e.Key, err) })
	}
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
	return c.listEntries(ctx, bucket, l, "values")
}

// ScanMetadata is like [Client.Scan], but leaves out the Data of the values.
func (c *Client) ScanMetadata(ctx context.Context, bucket string, l List) iter.Seq2[Entry, error] {
	return c.listEntries(ctx, bucket, l, "metadata")
}

func (c *Client) listEntries(ctx context.Context, bucket string, first List, include string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		for l := first; ; {
			page, err := c.fetchKeyPage(ctx, bucket, l, include)
			if err != nil {
				yield(Entry{}, err)
				return
			}
			for i := range page.Keys {
				if !yield(page.buildEntry(bucket, i), nil) {
					return
				}
			}
			if page.Next == "" {
				return
			}
			l.After = string(page.Next)
		}
	}
}

const opList = "list"

// keyPage is one page of the keys of a bucket.
type keyPage struct {
	Keys    []jsontext.Text `json:"keys"`
	Entries []objectJSON    `json:"entries"`
	Next    jsontext.Text   `json:"next"` // the next page starts after this name; empty on the last page
	Unread  []string        `json:"unread"`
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

func (c *Client) fetchKeyPage(ctx context.Context, bucket string, l List, include string) (p keyPage, err error) {
	req := request{
		op: opList, method: http.MethodGet, key: kv.Key{Bucket: bucket}, path: "/kv/" + bucket,
		query: l.queryParams(include), timeout: attemptTimeout(l.Timeout),
	}
	// only the bucket name matters here, so any key name will do
	if err := (kv.Key{Bucket: bucket, Name: "-"}).Validate(); err != nil {
		return keyPage{}, &Error{Op: req.op, Key: req.key, Err: err}
	}
	res, err := c.do(ctx, req)
	if err != nil {
		return keyPage{}, err
	}
	if err = res.decodeJSON(&p); err == nil && p.Next != "" && !l.isAfterCursor(string(p.Next)) {
		err = fmt.Errorf("the next page does not start after %q", l.After)
	}
	if err != nil {
		return keyPage{}, &Error{Op: req.op, Key: req.key, Attempts: 1, Err: fmt.Errorf("read the list of keys: %w", err)}
	}
	if l.AnyN != nil {
		l.AnyN.Unread = slices.Compact(slices.Sorted(slices.Values(slices.Concat(l.AnyN.Unread, p.Unread))))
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
	q.set("after", l.After, l.After != "")
	q.set("start", l.Start, l.Start != "")
	q.set("end", l.End, l.End != "")
	q.set("order", "desc", l.Reverse)
	q.set("include", include, include != "")
	q.set("siblings", "true", l.Siblings)
	q.set("any_n", "true", l.AnyN != nil)
	q.set("limit", strconv.Itoa(l.Page), l.Page != 0)
	return url.Values(q)
}
