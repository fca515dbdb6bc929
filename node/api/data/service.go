package data

import (
	"context"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/vclock"
)

// KV executes requests on keys. The coordinator implements it. A [kv.Error] is passed to the client
// unchanged, and any other error is logged and reported as internal.
//
// The context ends when the server closes. The implementation must enforce the request's timeout, or the
// default timeout, itself. After a method has returned, the implementation may keep using the request's byte
// slices, but must not use a read's [coordinator.MemoryBudget].
type KV interface {
	Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error)
	Put(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error)

	Mutate(ctx context.Context, e coordinator.Mutation) (coordinator.MutationResult, error)
	Clear(ctx context.Context, e coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error)
	Expire(ctx context.Context, e coordinator.Mutation, after time.Duration) (expiry int64, err error)
	Query(ctx context.Context, l coordinator.Query) (coordinator.QueryResult, error)
	ByScore(ctx context.Context, q coordinator.ScoreQuery) (found []coordinator.ScoredMember, more bool, err error)
	Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error)
	List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error)

	// BucketOf returns the properties of a key's bucket. Unlike [Service.Buckets], it fails if this node has not received them yet.
	BucketOf(key kv.Key) (bucket.Entry, error)
}

// Service handles the requests on keys. All fields are required and must not change once it serves requests.
type Service struct {
	Server  *httpd.Server
	KV      KV
	Watcher Watcher
	Atomic  AtomicSender
	// Keys runs the writes of a delete by prefix.
	Keys wholekey.Writer
	// Groups may be nil. Each read of a shared connection then goes to KV.
	Groups GroupReader
	// Timeout is the default timeout of a request.
	Timeout time.Duration
	// Defaults are the cluster's settings for buckets that do not override them.
	Defaults coordinator.Defaults
	// Clock converts expiry times between the cluster's hybrid clock and the wall clock.
	Clock *kv.Clock
	// Buckets returns this node's current table of bucket properties.
	Buckets func() bucket.Table
	// Keyring returns the keys that sign context tokens. It returns nil until the node has joined a cluster.
	Keyring func() *vclock.Keyring
	// Audit logs the requests in a batch that are denied access.
	Audit *audit.Log
	// HotKeys receives a sample of the requests.
	HotKeys *hotkeys.Tracker
	// Tracer finds the traces that clients have requested.
	Tracer *trace.Tracer

	encodings encodingChecker
}

// Routes returns the routes that the service handles, with the role that each method requires.
func (s *Service) Routes() []*httpd.Route {
	return []*httpd.Route{
		httpd.NewRoute("/kv/", httpd.AllPorts, httpd.ScopeKeys).WithKeyHeaders().WithMultiplexing(s.getKeys).
			Get(access.Read, s.getKey).
			Put(access.Write, s.putKey).
			Handle(fasthttp.MethodPatch, access.Write, s.patchKey).
			Delete(access.Write, s.deleteKey),
		httpd.NewRoute("/drop/", httpd.AdminPort, httpd.ScopeBucket).Post(access.Write, s.dropKeys),
		// The handler checks access for each request of the batch separately.
		httpd.NewRoute("/batch", httpd.AllPorts, httpd.ScopeDeferredKeys).WithKeyHeaders().Post(access.Any, s.serveBatch),
		httpd.NewRoute("/counter/", httpd.AllPorts, httpd.ScopeBucket).WithKeyHeaders().WithMultiplexing(nil).
			Get(access.Read, s.getCounter).
			Post(access.Write, s.updateCounter).
			Delete(access.Write, s.deleteHandler(0)),
		httpd.NewRoute("/set/", httpd.AllPorts, httpd.ScopeBucket).WithKeyHeaders().WithMultiplexing(nil).
			Get(access.Read, s.getSet).
			Post(access.Write, s.updateSet).
			Delete(access.Write, s.deleteHandler(kv.ItemSet)),
		httpd.NewRoute("/hash/", httpd.AllPorts, httpd.ScopeBucket).WithKeyHeaders().WithMultiplexing(nil).
			Get(access.Read, s.getHash).
			Post(access.Write, s.updateHash).
			Delete(access.Write, s.deleteHandler(kv.ItemHash)),
		httpd.NewRoute("/zset/", httpd.AllPorts, httpd.ScopeBucket).WithKeyHeaders().WithMultiplexing(nil).
			Get(access.Read, s.getZSet).
			Post(access.Write, s.updateZSet).
			Delete(access.Write, s.deleteHandler(kv.ItemZSet)),
		httpd.NewRoute("/expire/", httpd.AllPorts, httpd.ScopeBucket).WithKeyHeaders().WithMultiplexing(nil).
			Get(access.Read, s.getExpiry).
			Post(access.Write, s.setExpiry),
		httpd.NewRoute(httpd.WatchPath, httpd.AllPorts, httpd.ScopeKeys).Handle(fasthttp.MethodGet, access.Read, s.serveWatch),
		// The handler checks access to the buckets that the trace names.
		httpd.NewRoute("/traces/", httpd.AllPorts, httpd.ScopeCluster).Get(access.Any, s.getTrace),
	}
}
