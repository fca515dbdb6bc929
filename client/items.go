package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// Number is the value of a counter, and equals Whole + Fraction. Whole holds the integer amounts, so that
// they stay exact, and Fraction holds the floating-point amounts. Integers must be within ±2^59.
type Number = kv.Number

// Span selects a range of the items of a collection, which are sorted bytewise by name. The zero Span selects
// all items.
type Span struct {
	After string // start after the item with this name, or at this [Page.Next]
	Limit int    // maximum number of items; 0 means no limit
}

func (s Span) queryParams() url.Values {
	q := query{}
	q.setPage(s.After, s.Limit, 0)
	return url.Values(q)
}

// Changed is the result of a change to a collection.
type Changed struct {
	Added, Removed int // number of items that were created, and of existing items that were removed
	// Values holds the new values of the items that were incremented, by name.
	Values map[string]Number
}

// The first segment of the URL path for each data type, and for requests about a key's expiry time.
const (
	kindValue   = "kv"
	kindCounter = "counter"
	kindSet     = "set"
	kindHash    = "hash"
	kindZSet    = "zset"
	kindExpire  = "expire"
)

// doTypedRequest sends a request for the given data type, and decodes the JSON response unless into is nil.
func (c *Client) doTypedRequest(ctx context.Context, kind string, req request, into any) error {
	req.kind, req.op = kind, kind+" "+req.op
	res, err := c.do(ctx, req)
	if err != nil || into == nil {
		return err
	}
	if err := res.decodeJSON(into); err != nil {
		failed := &Error{Op: req.op, Key: req.key, Attempts: 1, WriteID: res.writeID, Err: fmt.Errorf("unexpected response: %w", err)}
		if req.isWrite() {
			failed.Outcome = kv.Unknown
		}
		return failed
	}
	return nil
}

// changeJSON is the request body of a change to a counter, a collection or an expiry.
type changeJSON struct {
	Set    any             `json:"set,omitempty"`
	Add    any             `json:"add,omitempty"`
	Remove []jsontext.Text `json:"remove,omitempty"`
	TTL    string          `json:"ttl,omitempty"`
}

// sendChange posts body as a change to the given data type, and decodes the response.
func (c *Client) sendChange(ctx context.Context, kind, op string, key Key, body changeJSON, w Write, into any) error {
	req := c.newWriteRequest(op, http.MethodPost, key, w)
	var err error
	if req.body, err = json.Marshal(body); w.KeepTTL && w.TTL != 0 {
		err = errors.New("KeepTTL applies only to Update: omit TTL to keep the key's expiry, or omit KeepTTL to renew it")
	}
	if err != nil {
		return &Error{Op: kind + " " + op, Key: key, Outcome: kv.NotApplied, Err: err}
	}
	req.header.set("Content-Type", typeJSON)
	return c.doTypedRequest(ctx, kind, req, into)
}

// changedJSON is the response to a change of a collection.
type changedJSON struct {
	Added   int
	Removed int
	Values  map[jsontext.Name]Number
}

// changeItems sends a change to a collection and returns its result.
func (c *Client) changeItems(ctx context.Context, kind, op string, key Key, body changeJSON, w Write) (Changed, error) {
	var result changedJSON
	err := c.sendChange(ctx, kind, op, key, body, w, &result)
	out := Changed{Added: result.Added, Removed: result.Removed}
	if len(result.Values) > 0 {
		out.Values = make(map[string]Number, len(result.Values))
	}
	for name, n := range result.Values {
		out.Values[string(name)] = n
	}
	return out, err
}

// deleteKind deletes the data of one type, such as the set, under key. The default timeout is long, because a
// collection may be large.
func (c *Client) deleteKind(ctx context.Context, kind string, key Key, w Write) (removed int, err error) {
	if w.Timeout == 0 {
		w.Timeout = longTimeout
	}
	req := c.newWriteRequest("delete", http.MethodDelete, key, w)
	var result struct{ Removed int }
	err = c.doTypedRequest(ctx, kind, req, &result)
	return result.Removed, err
}

// queryKind reads data of the given type under key, and decodes the response.
func (c *Client) queryKind(ctx context.Context, kind, op string, key Key, more url.Values, r Read, into any) error {
	req := newReadRequest(op, http.MethodGet, key, r)
	maps.Copy(req.query, more)
	return c.doTypedRequest(ctx, kind, req, into)
}

// newMissingItemError returns an error that satisfies [IsNotFound], for a read of one item that got an empty page.
func newMissingItemError(kind string, key Key, name string) error {
	missing := &kv.Error{Code: kv.CodeNotFound, Message: fmt.Sprintf("there is no item %.100q under the key", name)}
	return &Error{Op: kind + " get", Key: key, Attempts: 1, Err: missing}
}

// countItems returns the number of items of the given type, without reading them.
func (c *Client) countItems(ctx context.Context, kind string, key Key, r Read) (int, error) {
	var result struct{ Count int }
	err := c.queryKind(ctx, kind, "count", key, url.Values{"count": {"true"}}, r, &result)
	return result.Count, err
}

// toTexts converts item names to their JSON form, which can hold any bytes.
func toTexts(items []string) []jsontext.Text {
	return convertItems(items, func(item string) jsontext.Text { return jsontext.Text(item) })
}

// toJSONMap converts a map to its JSON form. It encodes the map's keys, and converts each value with the
// given function.
func toJSONMap[V, J any](values map[string]V, as func(V) J) map[string]J {
	out := make(map[string]J, len(values))
	for name, v := range values {
		out[jsontext.Name(name).JSON()] = as(v)
	}
	return out
}

func identity[V any](v V) V { return v }
