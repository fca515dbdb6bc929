package api

import (
	"context"
	"net"
	"net/http"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/singleflight"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/console"
)

// AdminService handles the requests of operators and their tools. Its fields must not change once it serves requests.
// All are required unless their comment says otherwise.
type AdminService struct {
	Server    *HTTPServer
	Inspector Inspector
	Repairs   Repairs
	Orders    Orders
	Backups   Backups
	Buckets   Buckets
	Access    Access
	Overview  Overview
	// List returns a page of the keys of a bucket, and Copy copies one key. Only /copy/ uses them.
	List func(context.Context, coordinator.List) (coordinator.Listed, error)
	Copy Copier
	// Reach opens a connection to the admin API of another node. It is nil if there are no other nodes.
	Reach func(ctx context.Context, node string) (net.Conn, error)
	// DevSocket is the control socket of "starling dev". It is empty if that command did not start the node.
	DevSocket string
	// Defaults are the cluster's settings for buckets that do not override them.
	Defaults coordinator.Defaults
	// Metrics serves /metrics.
	Metrics http.Handler

	stopChecks singleflight.Group // merges concurrent calls of checkStop
}

// Routes returns the routes that the service handles, with the role that each method requires.
func (s *AdminService) Routes() []*Route { return append(s.sharedRoutes(), s.adminPortRoutes()...) }

// sharedRoutes returns the routes that are served on the data port as well as on the admin port.
func (s *AdminService) sharedRoutes() []*Route {
	return []*Route{
		NewRoute("/livez", AllPorts, ScopeCluster).Get(access.None, s.livez),
		NewRoute("/readyz", AllPorts, ScopeCluster).Get(access.None, s.readyz),
		NewRoute("/ok-to-stop", AllPorts, ScopeCluster).Get(access.None, s.serveOKToStop),
		NewRoute("/cluster", AllPorts, ScopeCluster).Get(access.Any, s.cluster),
		// The handler omits the buckets that the client may not read.
		NewRoute("/buckets", AllPorts, ScopeCluster).Get(access.Any, s.listBuckets),
		NewRoute("/buckets/", AllPorts, ScopeBucket).
			Get(access.Read, s.getBucket).
			Put(access.Admin, s.putBucket).
			Delete(access.Admin, s.deleteBucket),
		NewRoute("/access", AllPorts, ScopeAuthenticated).Put(access.Admin, s.setAccess),
		NewRoute("/tokens", AllPorts, ScopeAuthenticated).
			Get(access.Admin, s.listTokens).
			Post(access.Admin, s.createToken),
		NewRoute("/tokens/", AllPorts, ScopeAuthenticated).Delete(access.Admin, s.revokeToken),
	}
}

// adminPortRoutes returns the routes that are served only on the admin port.
func (s *AdminService) adminPortRoutes() []*Route {
	return []*Route{
		NewRoute("/copy/", AdminPort, ScopeBucket).Post(access.Write, s.copyKeys),
		NewRoute("/secrets", AdminPort, ScopeCluster).Get(access.Admin, s.secrets),
		NewRoute("/metrics", AdminPort, ScopeCluster).Get(access.Metrics, s.metricsPage),
		NewRoute("/replica", AdminPort, ScopeCluster).Get(access.Admin, s.partition),
		NewRoute("/replica/", AdminPort, ScopeBucket).Get(access.Admin, s.replica),
		NewRoute("/explain/", AdminPort, ScopeBucket).Get(access.Read, s.explainKey),
		NewRoute("/quarantine", AdminPort, ScopeCluster).Get(access.Admin, s.quarantine),
		NewRoute("/quarantine/restore/", AdminPort, ScopeBucket).Post(access.Admin, s.restore),
		NewRoute("/quarantine/discard/", AdminPort, ScopeBucket).Post(access.Admin, s.discard),
		NewRoute("/repairs", AdminPort, ScopeCluster).Get(access.Any, s.repairState),
		NewRoute("/repair", AdminPort, ScopeCluster).Post(access.Admin, s.repair),
		NewRoute("/acknowledge-loss", AdminPort, ScopeCluster).Post(access.Admin, s.acknowledgeLoss),
		NewRoute("/confirm-start", AdminPort, ScopeCluster).Post(access.Admin, s.confirmStart),
		NewRoute("/backup/look", AdminPort, ScopeCluster).Get(access.Admin, s.backupLook),
		NewRoute("/backup/release", AdminPort, ScopeCluster).Post(access.Admin, s.backupRelease),
		NewRoute("/backup/records", AdminPort, ScopeCluster).
			Get(access.Admin, s.backupRecords).
			Put(access.Admin, s.restoreRecords),
		NewRoute("/backup/made", AdminPort, ScopeCluster).Put(access.Admin, s.backupMade),
		NewRoute("/change", AdminPort, ScopeCluster).
			Get(access.Admin, s.planChange).
			Post(access.Admin, s.obey),
		// The node that receives the forwarded request checks the role.
		NewRoute(ForwardPath, AdminPort, ScopeDeferred).
			Get(access.Any, s.forward).
			Post(access.Any, s.forward).
			Put(access.Any, s.forward),
		NewRoute("/debug/pprof/", AdminPort, ScopeCluster).Get(access.Admin, s.profile),
		NewRoute("/nodes", AdminPort, ScopeCluster).Get(access.Any, s.nodes),
		NewRoute("/history", AdminPort, ScopeCluster).Get(access.Metrics, s.history),
		NewRoute("/whatif/", AdminPort, ScopeBucket).Get(access.Read, s.whatIf),
		NewRoute("/whatif", AdminPort, ScopeCluster).Get(access.Metrics, s.whatIfAll),
		NewRoute("/samples", AdminPort, ScopeCluster).Get(access.Admin, s.samples),
		// The handler omits the buckets that the client may not read.
		NewRoute("/siblings", AdminPort, ScopeDeferred).Get(access.Any, s.several),
		NewRoute("/dev", AdminPort, ScopeCluster).Get(access.Admin, s.devStatus),
		NewRoute("/dev/", AdminPort, ScopeCluster).Post(access.Admin, s.devOrder),
		// The console's files contain no cluster data. The page fetches that from the routes above, with its user's token.
		NewRoute("/", AdminPort, ScopeCluster).Get(access.None, s.console),
		NewRoute(console.Path, AdminPort, ScopeCluster).Get(access.None, s.console),
	}
}

// Names of the query parameters for paging.
const (
	adminParamLimit = "limit" // largest number of entries in a page
	adminParamAfter = "after" // position after which a page starts
)

// refusal returns the error for a valid request that the cluster cannot carry out in its current state.
func refusal(message string) error {
	return &Error{Status: fasthttp.StatusConflict, Code: codeRefused, Message: message}
}
