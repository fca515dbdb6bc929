package client

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
)

// List holds the options for [Client.List]. The zero List selects all keys and uses the defaults of the
// bucket or the cluster.
type List struct {
	Prefix string // list only names with this prefix
	After  string // list only names that sort after this one
	// Siblings restricts the list to keys that have several concurrent values.
	Siblings bool
	// N, R and Timeout have the same meaning as in [Read].
	N       int
	R       string
	Timeout time.Duration
	// Page is the number of keys to fetch per request, up to 1000.
	Page int
}

// List iterates over the keys of a bucket, sorted bytewise by name. It fetches pages as the loop proceeds, so
// it may not reflect keys that are written or deleted in the meantime. The iteration stops after an error. To
// resume it, call List again with the name of the last key as [List.After].
func (c *Client) List(ctx context.Context, bucket string, l List) iter.Seq2[Key, error] {
	return func(yield func(Key, error) bool) {
		for {
			page, err := c.fetchKeyPage(ctx, bucket, l)
			if err != nil {
				yield(Key{}, err)
				return
			}
			for _, name := range page.Keys {
				if !yield(Key{Bucket: bucket, Name: string(name)}, nil) {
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
	Keys []jsontext.Text `json:"keys"`
	Next jsontext.Text   `json:"next"` // the next page starts after this name; empty on the last page
}

func (c *Client) fetchKeyPage(ctx context.Context, bucket string, l List) (p keyPage, err error) {
	req := request{
		op: opList, method: http.MethodGet, key: kv.Key{Bucket: bucket}, path: "/kv/" + bucket,
		query: l.queryParams(), timeout: attemptTimeout(l.Timeout),
	}
	// only the bucket name matters here, so any key name will do
	if err := (kv.Key{Bucket: bucket, Name: "-"}).Validate(); err != nil {
		return keyPage{}, &Error{Op: req.op, Key: req.key, Err: err}
	}
	res, err := c.do(ctx, req)
	if err != nil {
		return keyPage{}, err
	}
	if err = json.Unmarshal(res.body, &p); err == nil && p.Next != "" && string(p.Next) <= l.After {
		err = fmt.Errorf("the next page does not start after %q", l.After)
	}
	if err != nil {
		return keyPage{}, &Error{Op: req.op, Key: req.key, Attempts: 1, Err: fmt.Errorf("read the list of keys: %w", err)}
	}
	return p, nil
}

func (l List) queryParams() url.Values {
	q := query{}
	q.setCommon(l.N, false, l.Timeout)
	q.set("r", l.R, l.R != "")
	q.set("prefix", l.Prefix, l.Prefix != "")
	q.set("after", l.After, l.After != "")
	q.set("siblings", "true", l.Siblings)
	q.set("limit", strconv.Itoa(l.Page), l.Page != 0)
	return url.Values(q)
}
