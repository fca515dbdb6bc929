package api

import (
	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// DataService handles the requests on keys. All fields are required and must not change once it serves requests.
type DataService struct {
	Server  *HTTPServer
	KV      KV
	Watches Watch
	// Clock converts expiry times between the cluster's hybrid clock and the wall clock.
	Clock *kv.Clock
	// Buckets returns this node's current table of bucket properties.
	Buckets func() bucket.Table
	// Keyring returns the keys that sign context tokens. It returns nil until the node has joined a cluster.
	Keyring func() *vclock.Keyring
	// Audit logs the requests in a batch that are denied access.
	Audit *audit.Log
}

// Routes returns the routes that the service handles, with the role that each method requires.
func (s *DataService) Routes() []*Route {
	return []*Route{
		NewRoute("/kv/", AllPorts, ScopeBucket).
			Get(access.Read, s.get).
			Put(access.Write, s.put).
			Delete(access.Write, s.remove),
		// The handler checks access for each request of the batch separately.
		NewRoute("/batch", AllPorts, ScopeDeferred).Post(access.Any, s.batch),
		NewRoute("/counter/", AllPorts, ScopeBucket).
			Get(access.Read, s.getCounter).
			Post(access.Write, s.editCounter).
			Delete(access.Write, s.removeKind(0)),
		NewRoute("/set/", AllPorts, ScopeBucket).
			Get(access.Read, s.getSet).
			Post(access.Write, s.editSet).
			Delete(access.Write, s.removeKind(kv.ItemSet)),
		NewRoute("/hash/", AllPorts, ScopeBucket).
			Get(access.Read, s.getHash).
			Post(access.Write, s.editHash).
			Delete(access.Write, s.removeKind(kv.ItemHash)),
		NewRoute("/zset/", AllPorts, ScopeBucket).
			Get(access.Read, s.getZSet).
			Post(access.Write, s.editZSet).
			Delete(access.Write, s.removeKind(kv.ItemZSet)),
		NewRoute("/expire/", AllPorts, ScopeBucket).
			Get(access.Read, s.expiry).
			Post(access.Write, s.expire),
		NewRoute(WatchPath, AllPorts, ScopeBucket).Handle(fasthttp.MethodGet, access.Read, s.watch),
	}
}
