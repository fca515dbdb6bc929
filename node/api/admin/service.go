package admin

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"

	"github.com/valyala/fasthttp"
	"go.uber.org/zap"
	"golang.org/x/sync/singleflight"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/console"
)

// Service handles the requests of operators and their tools. Its fields must not change once it serves requests.
// All are required unless their comment says otherwise.
type Service struct {
	Server     *httpd.Server
	Inspector  Inspector
	Repairs    Repairs
	Rebalancer Rebalancer
	Backups    Backups
	Buckets    Buckets
	Access     Access
	Overview   Overview
	// Usage estimates the size of buckets. It is nil if the server cannot do so.
	Usage Usage
	// List returns a page of the keys of a bucket, and Copy copies one key. Both serve the HTTP route /copy/,
	// which copies one bucket into another.
	List func(context.Context, coordinator.List) (coordinator.ListResult, error)
	Copy Copier
	// Keys serves the route /backup/rewind.
	Keys wholekey.Writer
	// Compact serves the route /compact.
	Compact Compacter
	// Links is nil if the server has no routes for links. Audit logs the result of adding one.
	Links Links
	Audit *audit.Log
	// Reach opens a connection to the admin API of another node. It is nil if there are no other nodes.
	Reach func(ctx context.Context, node string) (net.Conn, error)
	// DevSocket is the control socket of "starling dev". It is empty if that command did not start the node.
	DevSocket string
	// Defaults are the cluster's settings for buckets that do not override them.
	Defaults coordinator.Defaults
	// Metrics serves /metrics.
	Metrics http.Handler
	SlowLog *slowlog.Log
	HotKeys *hotkeys.Tracker
	// LogLevel is the level of the node's logger. It is nil if the level cannot be changed.
	LogLevel *zap.AtomicLevel

	stopChecks singleflight.Group // merges concurrent calls of checkStop
}

// Routes returns the routes that the service handles, with the role that each method requires.
func (s *Service) Routes() []*httpd.Route {
	return slices.Concat(s.sharedRoutes(), s.linkRoutes(), s.adminPortRoutes())
}

// sharedRoutes returns the routes that are served on the data port as well as on the admin port.
func (s *Service) sharedRoutes() []*httpd.Route {
	return []*httpd.Route{
		httpd.NewRoute("/livez", httpd.AllPorts, httpd.ScopeCluster).WithOptionalPrefix().Get(access.None, s.serveLivez),
		httpd.NewRoute("/readyz", httpd.AllPorts, httpd.ScopeCluster).WithOptionalPrefix().Get(access.None, s.serveReadyz),
		httpd.NewRoute("/ok-to-stop", httpd.AllPorts, httpd.ScopeCluster).WithOptionalPrefix().Get(access.None, s.serveOKToStop),
		httpd.NewRoute("/cluster", httpd.AllPorts, httpd.ScopeCluster).Get(access.Any, s.getCluster),
		// Any role may call this route, because the handler omits the buckets that the client may not read.
		httpd.NewRoute("/buckets", httpd.AllPorts, httpd.ScopeCluster).Get(access.Any, s.listBuckets),
		httpd.NewRoute("/buckets/", httpd.AllPorts, httpd.ScopeBucket).
			Get(access.Read, s.withIndexes(s.getBucket, listIndexes)).
			Put(access.Admin, s.withIndexes(s.putBucket, putIndex)).
			Delete(access.Admin, s.withIndexes(s.deleteBucket, dropIndex)),
		httpd.NewRoute("/access", httpd.AllPorts, httpd.ScopeAuthenticated).Put(access.Admin, s.setAccess),
		httpd.NewRoute("/tokens", httpd.AllPorts, httpd.ScopeAuthenticated).
			Get(access.Admin, s.listTokens).
			Post(access.Admin, s.createToken),
		// The handler checks that the client has the role that it passes on.
		httpd.NewRoute("/tokens/derive", httpd.AllPorts, httpd.ScopeAuthenticated).Post(access.Any, s.deriveToken),
		httpd.NewRoute("/tokens/", httpd.AllPorts, httpd.ScopeAuthenticated).Delete(access.Admin, s.revokeToken),
	}
}

// adminPortRoutes returns the routes that are served only on the admin port.
func (s *Service) adminPortRoutes() []*httpd.Route {
	return []*httpd.Route{
		httpd.NewRoute("/copy/", httpd.AdminPort, httpd.ScopeBucket).Post(access.Write, s.copyKeys),
		httpd.NewRoute("/compact", httpd.AdminPort, httpd.ScopeCluster).
			Get(access.Admin, s.serveCompaction).
			Post(access.Admin, s.serveCompaction),
		httpd.NewRoute("/secrets", httpd.AdminPort, httpd.ScopeCluster).Get(access.Admin, s.getSecrets),
		httpd.NewRoute("/metrics", httpd.AdminPort, httpd.ScopeCluster).WithOptionalPrefix().Get(access.Metrics, s.serveMetrics),
		httpd.NewRoute("/replica", httpd.AdminPort, httpd.ScopeCluster).Get(access.Admin, s.dumpPartitions),
		httpd.NewRoute("/replica/", httpd.AdminPort, httpd.ScopeBucket).Get(access.Admin, s.getReplica),
		httpd.NewRoute("/explain/", httpd.AdminPort, httpd.ScopeBucket).Get(access.Read, s.explainKey),
		httpd.NewRoute("/quarantine", httpd.AdminPort, httpd.ScopeCluster).Get(access.Admin, s.listQuarantine),
		httpd.NewRoute("/quarantine/restore/", httpd.AdminPort, httpd.ScopeBucket).Post(access.Admin, s.restoreQuarantined),
		httpd.NewRoute("/quarantine/discard/", httpd.AdminPort, httpd.ScopeBucket).Post(access.Admin, s.discardQuarantined),
		httpd.NewRoute("/repairs", httpd.AdminPort, httpd.ScopeCluster).Get(access.Any, s.getRepairs),
		httpd.NewRoute("/repair", httpd.AdminPort, httpd.ScopeCluster).Post(access.Admin, s.startRepair),
		httpd.NewRoute("/acknowledge-loss", httpd.AdminPort, httpd.ScopeCluster).Post(access.Admin, s.acknowledgeLoss),
		httpd.NewRoute("/confirm-start", httpd.AdminPort, httpd.ScopeCluster).Post(access.Admin, s.confirmStart),
		httpd.NewRoute("/backup/look", httpd.AdminPort, httpd.ScopeCluster).Get(access.Admin, s.getBackupTrees),
		httpd.NewRoute("/backup/release", httpd.AdminPort, httpd.ScopeCluster).Post(access.Admin, s.releaseSnapshots),
		httpd.NewRoute("/backup/records", httpd.AdminPort, httpd.ScopeCluster).
			Get(access.Admin, s.getBackupRecords).
			Put(access.Admin, s.restoreRecords),
		httpd.NewRoute("/backup/changes", httpd.AdminPort, httpd.ScopeCluster).Put(access.Admin, s.readBackupChanges),
		httpd.NewRoute("/backup/made", httpd.AdminPort, httpd.ScopeCluster).Put(access.Admin, s.recordBackup),
		httpd.NewRoute("/backup/access", httpd.AdminPort, httpd.ScopeAuthenticated).
			Get(access.Admin, s.getAccessBackup).
			Put(access.Admin, s.restoreAccess),
		httpd.NewRoute("/backup/rewind", httpd.AdminPort, httpd.ScopeCluster).Put(access.Admin, s.rewindKeys),
		httpd.NewRoute("/change", httpd.AdminPort, httpd.ScopeCluster).
			Get(access.Admin, s.planChange).
			Post(access.Admin, s.applyChange),
		// Any client may have a request forwarded. The target node checks the client's permissions.
		httpd.NewRoute(httpd.ForwardPath, httpd.AdminPort, httpd.ScopeDeferred).
			Get(access.Any, s.forwardRequest).
			Post(access.Any, s.forwardRequest).
			Put(access.Any, s.forwardRequest),
		httpd.NewRoute("/debug/pprof/", httpd.AdminPort, httpd.ScopeCluster).WithOptionalPrefix().Get(access.Admin, s.serveProfile),
		httpd.NewRoute("/nodes", httpd.AdminPort, httpd.ScopeCluster).Get(access.Any, s.getNodes),
		httpd.NewRoute("/history", httpd.AdminPort, httpd.ScopeCluster).Get(access.Metrics, s.getHistory),
		httpd.NewRoute("/whatif/", httpd.AdminPort, httpd.ScopeBucket).Get(access.Read, s.getBucketWhatIf),
		httpd.NewRoute("/whatif", httpd.AdminPort, httpd.ScopeCluster).Get(access.Metrics, s.getWhatIf),
		httpd.NewRoute("/samples", httpd.AdminPort, httpd.ScopeCluster).Get(access.Admin, s.getSamples),
		httpd.NewRoute("/usage", httpd.AdminPort, httpd.ScopeCluster).Get(access.Admin, s.getNodeUsage),
		// Any role may call this route, because the handler omits the buckets that the client may not read.
		httpd.NewRoute("/siblings", httpd.AdminPort, httpd.ScopeDeferred).Get(access.Any, s.listSiblingKeys),
		// Any role may read /repair-log, /slowlog and /hotkeys, because the handlers omit the buckets that the client may not read.
		httpd.NewRoute("/repair-log", httpd.AdminPort, httpd.ScopeCluster).Get(access.Any, s.getRepairLog),
		httpd.NewRoute("/slowlog", httpd.AdminPort, httpd.ScopeCluster).Get(access.Any, s.getSlowLog),
		httpd.NewRoute("/slowlog/reset", httpd.AdminPort, httpd.ScopeCluster).Post(access.Admin, s.resetSlowLog),
		httpd.NewRoute("/slowlog/threshold", httpd.AdminPort, httpd.ScopeCluster).Put(access.Admin, s.setSlowLogThreshold),
		httpd.NewRoute("/hotkeys", httpd.AdminPort, httpd.ScopeCluster).Get(access.Any, s.getHotKeys),
		httpd.NewRoute("/log-level", httpd.AdminPort, httpd.ScopeCluster).Get(access.Any, s.getLogLevel).Put(access.Admin, s.setLogLevel),
		httpd.NewRoute("/dev", httpd.AdminPort, httpd.ScopeCluster).Get(access.Admin, s.getDevStatus),
		httpd.NewRoute("/dev/heal", httpd.AdminPort, httpd.ScopeCluster).Post(access.Admin, s.healDevNetwork),
		httpd.NewRoute("/dev/slow/", httpd.AdminPort, httpd.ScopeCluster).Post(access.Admin, s.slowDevNodes),
		httpd.NewRoute("/dev/", httpd.AdminPort, httpd.ScopeCluster).Post(access.Admin, s.controlDevNode),
		// The console's files contain no cluster data. The page fetches that from the routes above, with its user's token.
		httpd.NewRoute("/", httpd.AdminPort, httpd.ScopeCluster).WithOptionalPrefix().Get(access.None, s.serveConsole),
		httpd.NewRoute(console.Path, httpd.AdminPort, httpd.ScopeCluster).WithOptionalPrefix().Get(access.None, s.serveConsole),
	}
}

// Names of the query parameters for paging.
const (
	paramLimit = "limit" // maximum number of entries in a page
	paramAfter = "after" // position after which a page starts
)

// paramNodes is the name of the query parameter that lists nodes, separated by commas.
const paramNodes = "nodes"

// refusedError returns the error for a valid request that the cluster cannot carry out in its current state.
func refusedError(message string) error {
	return &httpd.Error{Status: fasthttp.StatusConflict, Code: codeRefused, Message: message}
}

const (
	// codeRefused is the error code for a valid request that cannot be carried out now.
	codeRefused kv.Code = "refused"
	// codeReplanned is the error code for [ErrPlanChanged].
	codeReplanned kv.Code = "replanned"
)

// readObject decodes the small JSON body of a request that takes no query parameters. The argument example is
// a valid body, which the error message shows if decoding fails.
func readObject(x *httpd.Exchange, into any, example string) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	if x.ContentLength() > maxObjectBytes {
		return httpd.TooLarge(fmt.Sprintf("the body is too large: send at most %d bytes", maxObjectBytes))
	}
	body, err := x.ReadBody(maxObjectBytes)
	if err != nil {
		return err
	}
	if err := parse.JSON(body, into); err != nil {
		return httpd.BadRequest(fmt.Sprintf("invalid request body: %s; send JSON such as %s", parse.DescribeJSONError(err), example))
	}
	return nil
}
