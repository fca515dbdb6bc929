package client

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"github.com/starling-kv/starling/kv"
)

// The conflict resolution policies of buckets.
const (
	PolicySiblings = "siblings" // concurrent writes are all kept, as siblings, until a later write replaces them
	PolicyLWW      = "lww"      // last write wins; writes need no causal context
)

// Properties are the defaults and limits for requests to a bucket. Options in a request override the
// defaults. A zero field selects the cluster's default.
type Properties struct {
	// Policy is [PolicySiblings] or [PolicyLWW]. If it is empty, an existing bucket keeps its policy, and a
	// new bucket gets PolicySiblings. A bucket can change to PolicyLWW, but not back.
	Policy string
	// N, R and W are the default replication factor and quorums. See [Read] and [Write].
	N    int
	R, W string
	// TTL is the time to live of values that are written without one.
	TTL time.Duration
	// MaxValue is the maximum size of a value in bytes, and MaxSiblings is the maximum number of siblings of
	// a key.
	MaxValue, MaxSiblings int
	// Home makes the bucket linearizable: one replica of each key, its home, orders the key's writes.
	// Increments, conditional writes and exclusive writes then behave as on a single server. Once set, Home
	// cannot be turned off.
	Home bool
	// HomeZone is the zone in which a linearizable bucket prefers to have its homes. Writes from that zone then save a
	// round trip.
	HomeZone string
	// ReplicasOnly refuses sloppy requests and those with a larger N. Garbage collection then needs only a key's
	// replicas, and not all nodes.
	ReplicasOnly bool
	// ReapAfter is how long tombstones are kept. A watcher that is disconnected for longer may have to start over.
	ReapAfter time.Duration
	// Quota is the approximate size in bytes at which the bucket stops growing, or 0 for no limit. Writes that add data then fail
	// with [kv.CodeOverQuota].
	Quota uint64
}

// Bucket describes a bucket whose properties were set explicitly, instead of using the cluster's defaults.
type Bucket struct {
	Properties

	Name string
	// Strict reports whether the bucket's default quorums guarantee that a read sees all earlier writes.
	Strict bool
	// NInUse is set if the replication factor N was changed. It lists the factors with which existing values
	// may have been written. A request that does not set N must reach a quorum for each of them.
	NInUse []int
	// NPending lists the nodes that have not yet migrated their values to the bucket's current replication
	// factor N. When it is empty, requests need a quorum only for N.
	NPending []string
	Modified time.Time
	// Unheard lists the nodes that have not received the bucket's new properties yet. It is set in the result
	// of [Client.PutBucket].
	Unheard []string
}

// Buckets returns the buckets whose properties were set explicitly, sorted by name.
func (c *Client) Buckets(ctx context.Context) ([]Bucket, error) {
	var result struct{ Buckets []bucketJSON }
	err := c.doBucketRequest(ctx, request{op: "list buckets", method: http.MethodGet, path: "/buckets"}, &result)
	all := make([]Bucket, len(result.Buckets))
	for i, b := range result.Buckets {
		all[i] = b.toBucket()
	}
	return all, err
}

// Bucket returns the properties of a bucket. If none were set for it, the error satisfies [IsNotFound].
func (c *Client) Bucket(ctx context.Context, name string) (Bucket, error) {
	var result bucketJSON
	err := c.doBucketRequest(ctx, request{op: "get bucket", method: http.MethodGet, key: kv.Key{Bucket: name}}, &result)
	return result.toBucket(), err
}

// PutBucket creates a bucket, or replaces all its properties. It returns once all live nodes have the change.
func (c *Client) PutBucket(ctx context.Context, name string, p Properties) (Bucket, error) {
	in := bucketJSON{
		Policy: p.Policy, N: p.N, R: numberJSON(p.R), W: numberJSON(p.W), MaxValue: p.MaxValue, MaxSiblings: p.MaxSiblings, Home: p.Home,
		HomeZone: p.HomeZone, ReplicasOnly: p.ReplicasOnly, Quota: p.Quota,
	}
	if p.ReapAfter != 0 {
		in.ReapAfter = p.ReapAfter.String()
	}
	if p.TTL != 0 {
		in.TTL = p.TTL.String()
	}
	body, err := json.Marshal(in)
	if err != nil {
		return Bucket{}, err
	}
	var result bucketJSON
	err = c.doBucketRequest(ctx, request{op: "put bucket", method: http.MethodPut, key: kv.Key{Bucket: name}, body: body}, &result)
	return result.toBucket(), err
}

// DeleteBucket deletes the properties of a bucket. If the bucket contains keys, it fails unless keepKeys is
// true. The keys then remain, and use the cluster's defaults. The result lists the nodes that have not
// received the change yet.
func (c *Client) DeleteBucket(ctx context.Context, name string, keepKeys bool) (unheard []string, err error) {
	req := request{op: "delete bucket", method: http.MethodDelete, key: kv.Key{Bucket: name}}
	if keepKeys {
		req.query = url.Values{"keep_keys": {"true"}}
	}
	var result bucketJSON
	err = c.doBucketRequest(ctx, req, &result)
	return result.Unheard, err
}

// bucketTimeout is the time limit for one attempt at a bucket request. It is long because a change is sent to
// all nodes.
const bucketTimeout = 15 * time.Second

// codeNoRoute is the error code with which a node rejects a path that it does not serve.
const codeNoRoute kv.Code = "no_route"

// doBucketRequest sends a request that reads or changes bucket properties, and decodes the JSON response. It
// needs no write id to make retries safe, because a change states the desired properties and is therefore
// idempotent.
func (c *Client) doBucketRequest(ctx context.Context, req request, into any) error {
	if req.path == "" {
		req.path = "/buckets/" + req.key.Bucket
	}
	req.timeout = bucketTimeout
	res, err := c.do(ctx, req)
	if err != nil {
		return err
	}
	if err := res.decodeJSON(into); err != nil {
		return &Error{Op: req.op, Key: req.key, Attempts: 1, Err: fmt.Errorf("the response is not valid JSON: %w", err)}
	}
	return nil
}

// bucketJSON is the JSON form of a bucket's properties in requests and responses.
type bucketJSON struct {
	Bucket      string     `json:"bucket,omitempty"`
	Policy      string     `json:"policy,omitempty"`
	N           int        `json:"n,omitempty"`
	R           numberJSON `json:"r,omitempty"`
	W           numberJSON `json:"w,omitempty"`
	TTL         string     `json:"ttl,omitempty"`
	MaxValue    int        `json:"max_value,omitempty"`
	MaxSiblings int        `json:"max_siblings,omitempty"`
	Home        bool       `json:"home,omitempty"`
	Strict      bool       `json:"strict,omitempty"`
	NInUse      []int      `json:"n_in_use,omitempty"`
	NPending    []string   `json:"n_pending,omitempty"`
	Modified    time.Time  `json:"modified,omitzero"`
	Unheard     []string   `json:"unheard,omitempty"`

	HomeZone     string `json:"home_zone,omitempty"`
	ReplicasOnly bool   `json:"replicas_only,omitempty"`
	ReapAfter    string `json:"reap_after,omitempty"`
	Quota        uint64 `json:"quota,omitempty"`
}

// numberJSON is a quorum size, which JSON may hold as a number or as a word such as "quorum".
type numberJSON string

// UnmarshalJSON implements [json.Unmarshaler].
func (n *numberJSON) UnmarshalJSON(b []byte) error {
	var number json.Number
	if err := json.Unmarshal(b, &number); err == nil && len(b) > 0 && b[0] != '"' {
		*n = numberJSON(number)
		return nil
	}
	return json.Unmarshal(b, (*string)(n))
}

func (b bucketJSON) toBucket() Bucket {
	ttl, err := time.ParseDuration(b.TTL)
	if err != nil {
		ttl = 0 // an empty or unparsable TTL means that the bucket has none
	}
	reapAfter, err := time.ParseDuration(b.ReapAfter)
	if err != nil {
		reapAfter = 0
	}
	return Bucket{
		Properties: Properties{
			Policy: b.Policy, N: b.N, R: string(b.R), W: string(b.W), TTL: ttl, MaxValue: b.MaxValue, MaxSiblings: b.MaxSiblings, Home: b.Home,
			HomeZone: b.HomeZone, ReplicasOnly: b.ReplicasOnly, ReapAfter: reapAfter, Quota: b.Quota,
		},
		Name: b.Bucket, Strict: b.Strict, NInUse: b.NInUse, NPending: b.NPending, Modified: b.Modified, Unheard: b.Unheard,
	}
}
