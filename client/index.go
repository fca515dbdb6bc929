package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// IndexType is the type of the values in an index. A field of another type is not indexed.
type IndexType string

// The types of indexes.
const (
	IndexString IndexType = "string"
	IndexNumber IndexType = "number" // integers are exact up to 64 bits
)

// Index defines a secondary index on a field of the JSON documents in a bucket.
type Index struct {
	Name string    `json:"name,omitzero"`
	JSON string    `json:"json"`          // the field, as a JSON pointer such as "/email"
	Type IndexType `json:"type,omitzero"` // the default is [IndexString]
	// PerGroup keeps a separate index for each key group. A query then names its group, and reads only that group's replicas.
	PerGroup bool `json:"per_group,omitzero"`
	// Unique makes a write fail with the code [kv.CodeTaken] if another key of its key group has the same indexed value. It
	// implies PerGroup, and needs a linearizable bucket.
	Unique bool `json:"unique,omitzero"`
}

// IndexStatus describes an index and its build.
type IndexStatus struct {
	Index

	Ready    bool    `json:"ready"`    // whether the index covers the existing data, and serves queries
	Progress float64 `json:"progress"` // the part of the build that is done, from 0 to 1
	Skipped  int64   `json:"skipped"`  // the number of older values that exceed the limits of an index, and are not in it
}

// CreateIndex creates an index, which the cluster builds in the background: see [Client.WaitForIndex]. It succeeds if the index
// exists with the same definition. To change a definition, drop the index first.
//
// For a unique index it waits until the build is done, or ctx is. If there are duplicates, the error has the code [kv.CodeTaken].
func (c *Client) CreateIndex(ctx context.Context, bucket string, index Index) error {
	for round := 1; ; round++ {
		err := c.putIndex(ctx, bucket, index)
		if !index.Unique || CodeOf(err) != kv.CodeNotReady || c.sleep(ctx, c.backoffDelay(&attemptLog{attempts: round})) != nil {
			return err
		}
	}
}

func (c *Client) putIndex(ctx context.Context, bucket string, index Index) error {
	name := index.Name
	index.Name = "" // the name belongs in the path
	body, err := json.Marshal(index)
	if err != nil {
		return &Error{Op: "create index", Key: Key{Bucket: bucket}, Err: err}
	}
	return c.changeIndex(ctx, request{op: "create index", method: http.MethodPut, body: body}, bucket, name)
}

// DropIndex deletes an index. The documents stay.
func (c *Client) DropIndex(ctx context.Context, bucket, name string) error {
	return c.changeIndex(ctx, request{op: "drop index", method: http.MethodDelete}, bucket, name)
}

var errNoIndexName = errors.New("the name of the index is empty")

func (c *Client) changeIndex(ctx context.Context, req request, bucket, name string) error {
	req.key, req.timeout, req.feature = Key{Bucket: bucket}, bucketTimeout, featureIndexes
	req.path, req.rawPath = "/buckets/"+bucket+"/indexes/"+name, "/buckets/"+bucket+"/indexes/"+Escape(name)
	if name == "" {
		return &Error{Op: req.op, Key: req.key, Err: errNoIndexName}
	}
	_, err := c.do(ctx, req)
	return err
}

// Indexes returns the indexes of a bucket.
func (c *Client) Indexes(ctx context.Context, bucket string) ([]IndexStatus, error) {
	var result struct{ Indexes []IndexStatus }
	err := c.doBucketRequest(ctx, request{
		op: "list indexes", method: http.MethodGet, key: Key{Bucket: bucket}, path: "/buckets/" + bucket + "/indexes", feature: featureIndexes,
	}, &result)
	return result.Indexes, err
}

// WaitForIndex returns when an index is ready, or ctx is done. If the index does not exist, the error satisfies [IsNotFound].
//
// If the token may create indexes, it also finishes the creation of a unique one, and fails like [Client.CreateIndex] on duplicates.
func (c *Client) WaitForIndex(ctx context.Context, bucket, name string) error {
	for round := 1; ; round++ {
		all, err := c.Indexes(ctx, bucket)
		if err != nil {
			return err
		}
		switch i := slices.IndexFunc(all, func(s IndexStatus) bool { return s.Name == name }); {
		case i < 0:
			err = &kv.Error{Code: kv.CodeNotFound, Message: fmt.Sprintf("the bucket has no index %q", name)}
		case all[i].Ready:
			return nil
		case all[i].Unique && all[i].Progress == 1: // only a request to create the index reports its duplicates
			if err := c.putIndex(ctx, bucket, all[i].Index); err != nil && CodeOf(err) != kv.CodeNotReady && CodeOf(err) != kv.CodeLacksRole {
				return err
			}
			fallthrough
		default:
			err = c.sleep(ctx, c.backoffDelay(&attemptLog{attempts: round}))
		}
		if err != nil {
			return &Error{Op: "wait for index", Key: Key{Bucket: bucket}, Attempts: round, Err: err}
		}
	}
}

// Detail selects what a query returns about each key.
type Detail int

// The levels of detail.
const (
	DetailValues   Detail = iota // the values, like [Client.Scan]
	DetailMetadata               // the values without their Data, like [Client.ScanMetadata]
	DetailKeys                   // only [Entry.Key]
)

// Query holds the options for [Client.Query]. Only Index is required.
type Query struct {
	Index string
	// Group is the key group, without braces. An index with [Index.PerGroup] needs it.
	Group string
	// Prefix selects only the keys that begin with it. It does not shorten the search.
	Prefix string
	// Equals selects one indexed value. Start and End select the values from Start up to, but not including, End. Each is a string,
	// an integer, a floating-point number or a [json.Number]. Nil sets no condition.
	Equals, Start, End any
	Reverse            bool   // return the highest value first
	After              string // the [Page.Next] of the same query
	Detail             Detail
	// The remaining fields have the same meaning as in [List].
	Limit, Page int
	R           string
	Timeout     time.Duration
}

// Query iterates over the keys that an index selects, sorted by the indexed value and then by name. The result is not a snapshot:
// a key whose indexed value changes meanwhile can be missed, or appear twice. The iteration stops after an error.
func (c *Client) Query(ctx context.Context, bucket string, q Query) iter.Seq2[Entry, error] {
	return paginate(Span{After: q.After, Limit: q.Limit}, func(left Span) (Page[Entry], error) {
		page := q
		page.After, page.Limit = left.After, left.Limit
		return c.QueryPage(ctx, bucket, page)
	})
}

// QueryPage returns one page of [Client.Query].
func (c *Client) QueryPage(ctx context.Context, bucket string, q Query) (Page[Entry], error) {
	params, err := q.queryParams()
	req := newListRequest(bucket, params, q.Timeout)
	if err != nil {
		return Page[Entry]{}, &Error{Op: req.op, Key: req.key, Err: err}
	}
	req.feature = featureQueries
	page, err := c.fetchKeyPage(ctx, req, func(next string) bool { return next != q.After })
	return page.toEntries(bucket), err
}

func (q Query) queryParams() (url.Values, error) {
	if q.Index == "" {
		return nil, errNoIndexName
	}
	include, ok := map[Detail]string{DetailValues: includeValues, DetailMetadata: includeMetadata, DetailKeys: ""}[q.Detail]
	if !ok {
		return nil, errors.New("unknown Detail: use DetailValues, DetailMetadata or DetailKeys")
	}
	params := List{After: q.After, Limit: q.Limit, Page: q.Page, Reverse: q.Reverse, R: q.R, Timeout: q.Timeout}.queryParams(include)
	params.Set("index", q.Index)
	query(params).set("group", q.Group, q.Group != "")
	query(params).set("prefix", q.Prefix, q.Prefix != "")
	for name, value := range map[string]any{"equals": q.Equals, "start": q.Start, "end": q.End} {
		if value == nil {
			continue
		}
		text, err := formatIndexedValue(value)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		params.Set(name, text)
	}
	return params, nil
}

// formatIndexedValue returns a string unchanged, and a number as package json would write it into a document.
func formatIndexedValue(value any) (string, error) {
	switch v := reflect.ValueOf(value); {
	case v.Kind() == reflect.String:
		return v.String(), nil
	case v.CanInt(), v.CanUint(), v.CanFloat():
		text, err := json.Marshal(value)
		return string(text), err
	}
	return "", fmt.Errorf("an index holds no values of type %T: use a string or a number", value)
}
