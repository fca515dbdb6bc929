package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/base/bytesize"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Buckets manages the properties of buckets, which are replicated to all nodes.
type Buckets interface {
	// Table returns this node's copy of the properties of all buckets, without contacting other nodes.
	Table() bucket.Table
	// Put creates a bucket or replaces all its properties. It returns once all live nodes have stored the
	// change, with the names of the nodes that have not. The error may match [bucket.ErrRefused].
	Put(ctx context.Context, name string, c bucket.Change) (unconfirmed []string, err error)
	// Delete removes the properties of a bucket. Like Put, it waits for all live nodes, and returns the names
	// of the nodes that have not stored the change. It refuses a bucket that has keys unless keepKeys is
	// true. The error may match [bucket.ErrRefused] or [bucket.ErrUnknown].
	Delete(ctx context.Context, name string, keepKeys bool) (unconfirmed []string, err error)
	// Pending returns the names of the members that have not yet migrated their values to the bucket's
	// current replication factor. It returns none if the bucket has only one replication factor in use.
	Pending(e bucket.Entry) []string
}

const (
	// bucketTimeout limits the time for changing a bucket's properties, which takes two round trips to all
	// nodes.
	bucketTimeout = 10 * time.Second
	// maxPropertiesBytes is the size limit of the JSON body of PUT /buckets/{bucket}.
	maxPropertiesBytes = 64 << 10
)

var knownBucketListParams = []parse.Param[bool]{
	{Name: "usage", Set: func(usage *bool, v string) (err error) { *usage, err = parse.Bool(v); return err }},
}

// listBuckets responds with the buckets that have properties and that the client may read. With usage=true it
// also lists those that only hold keys, and estimates the size of each.
func (s *Service) listBuckets(x *httpd.Exchange) error {
	withUsage, err := parse.Query(x.Query, knownBucketListParams)
	if err != nil {
		return err
	}
	table := s.Buckets.Table()
	out := schema.BucketList{Buckets: []schema.ListedBucket{}, Linked: map[string]string{}}
	for _, name := range table.Linked() {
		if x.Visitor().CanRead(name) {
			out.Linked[name] = string(table.FindLinkMode(name))
		}
	}
	for _, name := range table.Names() {
		if e, _ := table.Get(name); x.Visitor().CanRead(name) {
			out.Buckets = append(out.Buckets, schema.ListedBucket{Bucket: s.describeBucket(name, e)})
		}
	}
	if withUsage {
		if err := s.addUsage(x, &out); err != nil {
			return err
		}
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// getBucket responds with the properties of a bucket.
func (s *Service) getBucket(x *httpd.Exchange) error {
	name, err := parse.Bucket(x.Path)
	if err != nil {
		return err
	}
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	return s.respondBucket(x, name, nil)
}

func (s *Service) respondBucket(x *httpd.Exchange, name string, unconfirmed []string) error {
	e, known := s.Buckets.Table().Get(name)
	if !known || e.Deleted {
		return &kv.Error{Code: kv.CodeNotFound, Message: bucket.ErrUnknown.Error()}
	}
	out := s.describeBucket(name, e)
	out.Unheard = unconfirmed
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

func (s *Service) describeBucket(name string, e bucket.Entry) schema.Bucket {
	out := schema.Bucket{
		Bucket: name, Policy: e.Policy().String(), N: e.N, R: schema.NumberOrString(e.R), W: schema.NumberOrString(e.W),
		MaxValue: e.MaxValue, MaxSiblings: e.MaxSiblings, HomeZone: e.HomeZone, ReplicasOnly: e.ReplicasOnly, Modified: e.Last.At.Time().UTC(),
	}
	if e.TTL != 0 {
		out.TTL = shortDuration(e.TTL)
	}
	if e.ReapAfter != 0 {
		out.ReapAfter = shortDuration(e.ReapAfter)
	}
	if e.Quota != 0 {
		out.Quota = schema.NumberOrString(strconv.FormatUint(e.Quota, 10))
	}
	for _, d := range e.Indexes() {
		if !d.Unique || e.StageOf(d.ID) == index.Verified { // a standby relies on the uniqueness of the indexes in a backup
			out.Indexes = append(out.Indexes, DescribeIndex(d))
		}
	}
	if e.HasHomes {
		out.Home = &e.HasHomes
	}
	if all := e.Factors.All(); len(all) > 1 {
		out.NInUse, out.NPending = all, s.Buckets.Pending(e)
	} else if e.IsMigratingToHomes() {
		out.NPending = s.Buckets.Pending(e)
	}
	// Ignore the validation error: the properties were accepted when they were stored, possibly by a release
	// with other rules.
	out.Strict, _ = s.Defaults.CheckBucket(e.Properties)
	return out
}

// shortDuration formats d without trailing zero units: 36h instead of 36h0m0s.
func shortDuration(d time.Duration) schema.NumberOrString {
	return schema.NumberOrString(strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(d.String()))
}

// putBucket creates a bucket or replaces all its properties.
func (s *Service) putBucket(x *httpd.Exchange) error {
	name, err := parse.Bucket(x.Path)
	if err != nil {
		return err
	}
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	if x.ContentLength() > maxPropertiesBytes {
		return httpd.TooLarge(fmt.Sprintf("the bucket properties are too large: send at most %d bytes", maxPropertiesBytes))
	}
	body, err := x.ReadBody(maxPropertiesBytes)
	if err != nil {
		return err
	}
	change, err := s.parseProperties(name, body)
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(bucketTimeout)
	defer cancel()
	change.AwaitMigration = true
	unconfirmed, err := s.Buckets.Put(ctx, name, change)
	if err != nil {
		return bucketChangeError(x, err)
	}
	if e, _ := s.Buckets.Table().Get(name); !change.KeepPolicy && e.Policy() != change.Policy {
		// Another request created the bucket concurrently with a different conflict policy. This request's
		// other properties may still have been applied, so report an unknown outcome.
		x.Attempted = true
		return refusedError(fmt.Sprintf(
			"the bucket was created concurrently with policy=%v, which cannot be changed: GET the bucket to see its properties", e.Policy()))
	}
	return s.respondBucket(x, name, unconfirmed)
}

// parseProperties parses and validates the body of PUT /buckets/{bucket}. An empty body selects all defaults.
func (s *Service) parseProperties(name string, body []byte) (c bucket.Change, err error) {
	var in schema.Bucket
	if err := parse.JSON(body, &in); len(bytes.TrimSpace(body)) > 0 && err != nil {
		return c, httpd.BadRequest(fmt.Sprintf("invalid bucket properties: %v: send a JSON object with any of policy, n, r, w, ttl, max_value, "+
			`max_siblings, quota, home, home_zone, replicas_only and reap_after, such as {"n": 5, "ttl": "36h"}`, parse.DescribeJSONError(err)))
	}
	if in.Bucket != "" && in.Bucket != name {
		return c, httpd.BadRequest(fmt.Sprintf("the body names bucket %s but the path names %s: use the same name in both", in.Bucket, name))
	}
	if c, err = ParseBucketChange(&in); err != nil {
		return c, err
	}
	if in.Home != nil && !c.Home {
		if e, _ := s.Buckets.Table().Get(name); e.HasHomes {
			return c, httpd.BadRequest("home=false: homes cannot be turned off once a bucket has them: use another bucket")
		}
	}
	if c.MaxValue > s.Server.Limits().ValueBytes {
		return c, httpd.BadRequest(fmt.Sprintf("max_value=%d exceeds the nodes' limit of %d bytes: raise --max-value on the nodes first",
			c.MaxValue, s.Server.Limits().ValueBytes))
	}
	_, err = s.Defaults.CheckBucket(c.Properties)
	return c, err
}

// ParseBucketChange returns the change that gives a bucket the described properties. It does not check them against any node's limits.
func ParseBucketChange(in *schema.Bucket) (c bucket.Change, err error) {
	c.Properties = bucket.Properties{
		N: in.N, R: string(in.R), W: string(in.W), MaxValue: in.MaxValue, MaxSiblings: in.MaxSiblings,
		HomeZone: in.HomeZone, ReplicasOnly: in.ReplicasOnly,
	}
	if c.KeepPolicy = in.Policy == ""; !c.KeepPolicy {
		if c.Policy, err = bucket.ParsePolicy(in.Policy); err != nil {
			return c, httpd.BadRequest(err.Error())
		}
	}
	c.Home = in.Home != nil && *in.Home
	err = parseAmounts(in, &c.Properties)
	return c, err
}

// maxQuota keeps a quota exact in clients that decode JSON numbers as floats.
const maxQuota = 1 << 53

// parseAmounts parses the properties that may have a unit.
func parseAmounts(in *schema.Bucket, p *bucket.Properties) (err error) {
	if p.TTL, err = parseDurationProperty("ttl", in.TTL); err != nil {
		return err
	}
	if p.ReapAfter, err = parseDurationProperty("reap_after", in.ReapAfter); err != nil || in.Quota == "" {
		return err
	}
	if p.Quota, err = bytesize.Parse(string(in.Quota)); err != nil || p.Quota > maxQuota {
		return httpd.BadRequest(fmt.Sprintf("quota: %q: use bytes, or a size such as 500MiB or 10GB, up to 8PiB", in.Quota))
	}
	return nil
}

// parseDurationProperty parses a number of seconds or a duration. It returns 0 if the property was omitted.
func parseDurationProperty(name string, value schema.NumberOrString) (time.Duration, error) {
	if value == "" {
		return 0, nil
	}
	d, err := parse.TTL(string(value))
	if err != nil {
		return 0, httpd.BadRequest(name + ": " + err.Error())
	}
	return d, nil
}

// deleteParams are the query parameters of DELETE /buckets/{bucket}.
type deleteParams struct{ keepKeys bool }

var knownDeleteParams = []parse.Param[deleteParams]{
	{Name: "keep_keys", Set: func(p *deleteParams, v string) (err error) { p.keepKeys, err = parse.Bool(v); return err }},
}

// deleteBucket removes the properties of a bucket.
func (s *Service) deleteBucket(x *httpd.Exchange) error {
	name, err := parse.Bucket(x.Path)
	if err != nil {
		return err
	}
	params, err := parse.Query(x.Query, knownDeleteParams)
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(bucketTimeout)
	defer cancel()
	unconfirmed, err := s.Buckets.Delete(ctx, name, params.keepKeys)
	if err != nil {
		return bucketChangeError(x, err)
	}
	x.RespondJSON(fasthttp.StatusOK, struct {
		Bucket  string   `json:"bucket"`
		Deleted bool     `json:"deleted"`
		Unheard []string `json:"unheard,omitempty"`
	}{name, true, unconfirmed})
	return nil
}

// bucketChangeError converts an error from creating, changing or deleting a bucket to the error that the
// client receives.
func bucketChangeError(x *httpd.Exchange, err error) error {
	switch {
	case errors.Is(err, bucket.ErrUnknown), errors.Is(err, bucket.ErrNoIndex):
		return &kv.Error{Code: kv.CodeNotFound, Message: err.Error()}
	case errors.Is(err, bucket.ErrRefused):
		return refusedError(err.Error())
	}
	// The outcome is unknown: the change may be stored, and may still spread to other nodes.
	x.Attempted = true
	return err
}
