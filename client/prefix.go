package client

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

const opDeletePrefix = "delete prefix"

// PrefixDelete holds the options for [Client.DeletePrefix].
type PrefixDelete struct {
	After string // the [Deleted.Next] of an earlier page
	Page  int    // the number of keys to delete per request, up to 1000
	// Timeout limits each request, and is a minute by default.
	Timeout time.Duration
	// QuorumOnly goes on while nodes are down that may have the only copies of keys with a smaller n than the bucket's. Those keys can stay.
	QuorumOnly bool
}

// Deleted is the result of [Client.DeletePrefixPage].
type Deleted struct {
	Count int    // the number of keys that were deleted, without those that a failed attempt had deleted
	Next  string // empty on the last page; otherwise pass it as [PrefixDelete.After]
	// Unread names the nodes whose replicas were left out, as in [Coverage].
	Unread []string
}

// DeletePrefix deletes all keys whose names start with prefix, with their collections, and returns their number. It is not atomic,
// so a key that is written meanwhile may stay. After an error, some keys may be gone: call it again.
func (c *Client) DeletePrefix(ctx context.Context, bucket, prefix string, d PrefixDelete) (count int, err error) {
	for {
		page, err := c.DeletePrefixPage(ctx, bucket, prefix, d)
		if failed, ok := errors.AsType[*Error](err); ok && count > 0 {
			failed.setOutcome(kv.Unknown)
		}
		if count += page.Count; err != nil || page.Next == "" {
			return count, err
		}
		d.After = page.Next
	}
}

// DeletePrefixPage sends one request of [Client.DeletePrefix].
func (c *Client) DeletePrefixPage(ctx context.Context, bucket, prefix string, d PrefixDelete) (Deleted, error) {
	if d.Timeout == 0 {
		d.Timeout = longTimeout
	}
	q := query(Write{Timeout: d.Timeout}.queryParams())
	q.setPage(d.After, 0, d.Page)
	q.set("prefix", prefix, true)
	q.set("quorum_only", "true", d.QuorumOnly)
	req := newListRequest(bucket, url.Values(q), d.Timeout)
	req.op, req.method, req.feature = opDeletePrefix, http.MethodDelete, featurePrefixDeletes
	if prefix == "" {
		return Deleted{}, new(attemptLog).toError(&req, errors.New("the prefix is empty, which would delete the whole bucket"))
	}
	res, err := c.do(ctx, req)
	if err != nil {
		return Deleted{}, err
	}
	var result struct {
		Deleted int
		Next    jsontext.Text
		Unread  []string
	}
	if err := res.decodeJSON(&result); err != nil { // the cursor may stay the same while a large collection is being deleted
		return Deleted{}, &Error{Op: req.op, Key: req.key, Attempts: 1, Outcome: kv.Unknown, Err: fmt.Errorf("unexpected response: %w", err)}
	}
	return Deleted{Count: result.Deleted, Next: string(result.Next), Unread: result.Unread}, nil
}
