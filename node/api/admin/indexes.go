package admin

import (
	"bytes"
	"cmp"
	"context"
	"fmt"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Indexes manages secondary indexes. A [Buckets] that supports them implements it too. Changes spread like those of a bucket's
// properties, and fail with the same errors.
type Indexes interface {
	// CreateIndex adds an index, unless the bucket has it. It creates a missing bucket with the default properties.
	CreateIndex(ctx context.Context, d index.Definition) (unconfirmed []string, err error)
	// DropIndex removes an index. The error may match [bucket.ErrNoIndex].
	DropIndex(ctx context.Context, bucket, name string) (unconfirmed []string, err error)
	// DescribeIndexes asks the members how far they have built a bucket's indexes.
	DescribeIndexes(ctx context.Context, bucket string) (schema.IndexList, error)
}

// indexRequest is a request under /buckets/{bucket}/indexes. name is empty if the path ends there.
type indexRequest struct {
	Indexes

	bucket, name string
}

// withIndexes returns a handler that passes the requests under /buckets/{bucket}/indexes to forIndexes, and all others to forBucket.
// Only GET omits the name of an index.
func (s *Service) withIndexes(forBucket httpd.Handler, forIndexes func(*httpd.Exchange, indexRequest) error) httpd.Handler {
	return func(x *httpd.Exchange) (err error) {
		bucket, rest, _ := bytes.Cut(x.Path, []byte("/"))
		folder, name, hasName := bytes.Cut(rest, []byte("/"))
		if string(folder) != "indexes" {
			return forBucket(x)
		}
		var r indexRequest
		if r.bucket, err = parse.Bucket(bucket); err != nil {
			return err
		}
		if r.name, err = parse.Unescape(string(name)); err != nil {
			return err
		}
		if isChange := x.Header.IsPut() || x.Header.IsDelete(); isChange != hasName {
			return httpd.BadRequest("use GET /v1/buckets/{bucket}/indexes, or PUT or DELETE /v1/buckets/{bucket}/indexes/{name}")
		}
		if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
			return err
		}
		if r.Indexes, _ = s.Buckets.(Indexes); r.Indexes == nil {
			return refusedError("this server has no indexes")
		}
		return forIndexes(x, r)
	}
}

func listIndexes(x *httpd.Exchange, r indexRequest) error {
	ctx, cancel := x.WithTimeout(bucketTimeout)
	defer cancel()
	list, err := r.DescribeIndexes(ctx, r.bucket)
	if err == nil {
		x.RespondJSON(fasthttp.StatusOK, list)
	}
	return err
}

func putIndex(x *httpd.Exchange, r indexRequest) error {
	var in schema.Index
	if err := readObject(x, &in, `{"json": "/email", "type": "string"}`); err != nil {
		return err
	}
	if in.Name = cmp.Or(in.Name, r.name); in.Name != r.name {
		return httpd.BadRequest(fmt.Sprintf("the body names index %q but the path names %q: use the same name in both", in.Name, r.name))
	}
	d, err := ParseIndex(r.bucket, in)
	if err != nil {
		return httpd.BadRequest(err.Error())
	}
	return r.applyChange(x, func(ctx context.Context) ([]string, error) { return r.CreateIndex(ctx, d) })
}

func dropIndex(x *httpd.Exchange, r indexRequest) error {
	if err := index.CheckName(r.name); err != nil {
		return httpd.BadRequest(err.Error())
	}
	return r.applyChange(x, func(ctx context.Context) ([]string, error) { return r.DropIndex(ctx, r.bucket, r.name) })
}

func (r indexRequest) applyChange(x *httpd.Exchange, change func(context.Context) (unconfirmed []string, err error)) error {
	ctx, cancel := x.WithTimeout(bucketTimeout)
	defer cancel()
	unconfirmed, err := change(ctx)
	if err != nil {
		return bucketChangeError(x, err)
	}
	x.RespondJSON(fasthttp.StatusOK, schema.IndexChange{Bucket: r.bucket, Name: r.name, Unheard: unconfirmed})
	return nil
}

// ParseIndex returns the valid definition, without an ID, of the described index of a bucket.
func ParseIndex(bucket string, in schema.Index) (d index.Definition, err error) {
	d = index.Definition{Bucket: bucket, Name: in.Name, Pointer: in.JSON, PerGroup: in.PerGroup || in.Unique, Unique: in.Unique}
	if d.Type, err = index.ParseType(cmp.Or(in.Type, index.String.String())); err != nil {
		return d, err
	}
	return d, d.Validate()
}

// DescribeIndex is the inverse of [ParseIndex].
func DescribeIndex(d index.Definition) schema.Index {
	return schema.Index{Name: d.Name, JSON: d.Pointer, Type: d.Type.String(), PerGroup: d.PerGroup, Unique: d.Unique}
}
