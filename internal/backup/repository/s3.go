package repository

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// Bucket is a [Backend] under a prefix in an S3-compatible bucket.
type Bucket struct {
	client minio.Core
	keys   *credentials.Credentials
	name   string
	prefix string // ends in a slash, unless it is empty
	onWait func(what string)

	isUnsorted  atomic.Bool // the store has listed names out of order, so a listing cannot continue after a given name
	isVersioned atomic.Bool // the store has kept a removed object as a noncurrent version
}

// Standard AWS environment variables that locate the object store.
const (
	varEndpointS3 = "AWS_ENDPOINT_URL_S3"
	varEndpoint   = "AWS_ENDPOINT_URL"
	varRegion     = "AWS_REGION"
	varOldRegion  = "AWS_DEFAULT_REGION"
	varCABundle   = "AWS_CA_BUNDLE"
)

// addressingStyles maps the values of [Options.Addressing] to the S3 client's settings.
var addressingStyles = map[string]minio.BucketLookupType{"path": minio.BucketLookupPath, "virtual": minio.BucketLookupDNS}

const publicEndpoint = "https://s3.amazonaws.com"

// openBucket returns the backend for s3://bucket/prefix. Like the AWS tools, it takes the endpoint and region
// from the environment. See [credentialProvider] for the credentials.
func openBucket(location string, o Options) (*Bucket, error) {
	name, prefix, _ := strings.Cut(strings.TrimPrefix(location, "s3://"), "/")
	if name == "" {
		return nil, fmt.Errorf("%s has no bucket name: write it as s3://BUCKET/PREFIX", location)
	}
	first := func(names ...string) string {
		for _, n := range names {
			if v := o.Getenv(n); v != "" {
				return v
			}
		}
		return ""
	}
	endpoint := first(varEndpointS3, varEndpoint)
	if endpoint == "" {
		endpoint = publicEndpoint
	}
	u, err := url.Parse(endpoint)
	if err != nil || u.Host == "" || u.User != nil || strings.Trim(u.Path, "/") != "" || u.Scheme != "http" && u.Scheme != "https" {
		// Do not print the endpoint, because it may contain a password.
		return nil, fmt.Errorf("%s must be a URL with only a scheme and a host, such as https://s3.example.com", varEndpoint)
	}
	secure := u.Scheme == "https"
	transport, err := newTransport(secure, o.Getenv(varCABundle), o.dial)
	if err != nil {
		return nil, err
	}
	if prefix = strings.Trim(prefix, "/"); prefix != "" {
		prefix += "/"
	}
	b := &Bucket{keys: credentials.New(&credentialProvider{}), name: name, prefix: prefix, onWait: o.OnWait}
	client, err := minio.NewCore(u.Host, &minio.Options{
		Creds: b.keys, Secure: secure, Region: first(varRegion, varOldRegion), BucketLookup: addressingStyles[o.Addressing],
		Transport:  versionDetector{transport, &b.isVersioned},
		MaxRetries: 1, // disable the client's retries: withRetries handles them
	})
	if err != nil {
		return nil, err
	}
	b.client = *client
	return b, nil
}

// versionDetector notices when a DELETE only adds a delete marker. Asking for the bucket's configuration would need another permission.
type versionDetector struct {
	next  http.RoundTripper
	found *atomic.Bool
}

// RoundTrip implements [http.RoundTripper].
func (d versionDetector) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := d.next.RoundTrip(r)
	if err == nil && r.Method == http.MethodDelete && resp.Header.Get("X-Amz-Delete-Marker") == "true" {
		d.found.Store(true)
	}
	return resp, err
}

// Put implements [Backend].
func (b *Bucket) Put(ctx context.Context, name string, data []byte) error {
	return b.withRetries(ctx, "write "+name, func() error {
		_, err := b.client.Client.PutObject(ctx, b.name, b.prefix+name, bytes.NewReader(data), int64(len(data)), minio.PutObjectOptions{
			// Send an MD5, because not every store supports the client's default checksums.
			SendContentMd5: true, DisableMultipart: true, ContentType: "application/octet-stream",
		})
		return err
	})
}

// Get implements [Backend].
func (b *Bucket) Get(ctx context.Context, name string) (data []byte, err error) {
	err = b.withRetries(ctx, "read "+name, func() error {
		object, _, _, err := b.client.GetObject(ctx, b.name, b.prefix+name, minio.GetObjectOptions{})
		if err != nil {
			return err
		}
		defer object.Close() //nolint:errcheck // only read from
		data, err = io.ReadAll(object)
		return err
	})
	if resp, _ := errors.AsType[minio.ErrorResponse](err); resp.Code == minio.NoSuchKey {
		err = fmt.Errorf("%w: %v%s", ErrNoFile, b, name)
	}
	return data, err
}

// List implements [Backend].
func (b *Bucket) List(ctx context.Context, prefix string) (out []File, err error) {
	err = b.withRetries(ctx, "list "+prefix, func() error {
		out = nil
		for o := range b.client.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: b.prefix + prefix, Recursive: true}) {
			if o.Err != nil {
				return o.Err
			}
			out = append(out, File{Name: strings.TrimPrefix(o.Key, b.prefix), Size: o.Size, Time: o.LastModified})
		}
		return ctx.Err()
	})
	if !slices.IsSortedFunc(out, compareNames) {
		b.isUnsorted.Store(true)
		slices.SortFunc(out, compareNames)
	}
	return out, err
}

// Remove implements [Backend].
func (b *Bucket) Remove(ctx context.Context, name string) error {
	return b.withRetries(ctx, "delete "+name, func() error {
		err := b.client.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{})
		if resp, _ := errors.AsType[minio.ErrorResponse](err); resp.Code == minio.NoSuchKey {
			return nil // unlike Amazon S3, some stores report this, for example when a DELETE is retried
		}
		return err
	})
}

// RemovePartial implements [Backend]. It has nothing to do, because each object is stored by a single
// request.
func (*Bucket) RemovePartial(time.Time) error { return nil }

// explainError adds a remedy to an error that a retry would not fix.
func (b *Bucket) explainError(action string, err error) error {
	resp, answered := errors.AsType[minio.ErrorResponse](err)
	_, noKeys := errors.AsType[*credentialError](err)
	_, untrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch {
	case noKeys:
		return fmt.Errorf("%v: %w", b, err)
	case untrusted:
		return fmt.Errorf("%v: the certificate of the store %s is not trusted: if it is genuine, set %s to its CA file: %w",
			b, b.host(), varCABundle, shortenError(err))
	case !answered:
		return fmt.Errorf("%v: the store %s (see %s) failed to %s: %w", b, b.host(), varEndpoint, action, shortenError(err))
	case resp.Code == minio.NoSuchBucket:
		return fmt.Errorf("%v: there is no such bucket: create it first, or try another --addressing-style", b)
	case resp.Code == "InvalidObjectState":
		return fmt.Errorf("%v: cannot %s, because the object is archived: retrieve the repository's objects from the archive, "+
			"and exclude them from the bucket's lifecycle rules: %w", b, action, shortenError(err))
	case resp.Code == "RequestTimeTooSkewed":
		return fmt.Errorf("%v: the clocks of this machine and the store %s differ too much: correct them: %w", b, b.host(), shortenError(err))
	case resp.StatusCode == http.StatusForbidden && b.isAnonymous():
		return fmt.Errorf("%v: %w, and there are no credentials: set %s and %s, or %s: %w",
			b, ErrDenied, varKey, varSecret, varProfile, shortenError(err))
	case resp.StatusCode == http.StatusForbidden || resp.StatusCode == http.StatusUnauthorized:
		return fmt.Errorf("%v: %w: supply credentials with permission to %s, "+
			"in %s and %s, or ~/.aws/credentials: %w", b, ErrDenied, action, varKey, varSecret, shortenError(err))
	}
	return fmt.Errorf("%v: the store failed to %s: %w", b, action, shortenError(err))
}

// isAnonymous reports whether requests are sent without credentials.
func (b *Bucket) isAnonymous() bool {
	value, err := b.keys.GetWithContext(nil)
	return err == nil && value.SignerType.IsAnonymous()
}

// host returns the address of the store.
func (b *Bucket) host() string { return b.client.EndpointURL().Host }

// String implements [Backend].
func (b *Bucket) String() string { return "s3://" + b.name + "/" + b.prefix }
