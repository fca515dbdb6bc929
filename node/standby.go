package node

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/standby"
)

// errPromoted makes [Node.Rejoin] request a restart, in which the node starts normally.
var errPromoted = errors.New("the standby was promoted: start the node again")

func (n *Node) isStandby() bool { return n.Options().Standby }

// markStandby makes a directory a standby's if it has never been in a cluster, and so has no data.
func (n *Node) markStandby() error {
	switch _, inCluster := (dirBinder{n.dir}).Cluster(); {
	case n.cfg.Standby == nil && n.dir.Identity().Standby:
		return configError("%s belongs to a standby node that has not been promoted, so its data may be incomplete: start it with --standby, "+
			"and then run starling standby promote unless the other nodes are promoted", n.cfg.Dir)
	case n.cfg.Standby != nil && !inCluster:
		return n.dir.MarkStandby(true)
	}
	return nil
}

// openStandby refuses the setting standby for a cluster's own data, unless the setting is left over from that cluster's promotion.
func (n *Node) openStandby() (err error) {
	n.standby, err = standby.Open(standby.Config{
		Core: n.Core, Repository: n.cfg.Standby, CheckBuckets: n.checkPrimaryBuckets, Random: randomUint64, Log: n.log.Named("standby"),
		Settings: n.cfg.listSharedSettings(), Ready: n.ready,
	})
	if err != nil || n.cfg.Standby == nil || n.isStandby() {
		return err
	}
	if n.standby.PromotedFrom() != n.cfg.Standby.String() {
		return configError("%s holds the data of a cluster, which a standby would overwrite: remove --standby, or stop all nodes of that "+
			"cluster and move their data directories aside", n.cfg.Dir)
	}
	n.log.Info("this node has been promoted, and ignores the setting standby: remove it once all nodes are promoted")
	return nil
}

// checkPrimaryBuckets returns an error for settings with which requests would fail after a promotion.
func (n *Node) checkPrimaryBuckets(t bucket.Table) error {
	if members, largest := len(n.Views().Current().Members()), t.MaxN(); members < largest {
		return fmt.Errorf("a bucket has n=%d, which exceeds the number of nodes: after a promotion, add nodes or lower its n", largest)
	}
	if n.cfg.Redis.Listen == "" {
		return nil
	}
	_, err := n.cfg.Redis.CheckDatabases(t)
	return err
}

// adoptPartitions gives a new standby the primary's number of partitions, if the repository can be read.
func (n *Node) adoptPartitions() error {
	if !n.isStandby() || !n.cfg.Bootstrap || n.Views().Current().Newest() != nil || n.cfg.Partitions != DefaultPartitions {
		return nil
	}
	ctx, cancel := context.WithTimeout(n.running, lookupTimeout)
	defer cancel()
	if m, err := n.cfg.Standby.Choose(ctx, ""); err == nil { // the standby's status reports a lasting error
		n.cfg.Partitions = int(m.Space())
	}
	return nil
}

// startStandby takes the place of connectPeers and startServers. The core stays unconnected, so it runs no background work.
func (n *Node) startStandby() error {
	if err := n.openTransport(nil, nil); err != nil {
		return err
	}
	n.onClose(n.tcp.Close)
	if err := n.serveStandby(); err != nil {
		return err
	}
	n.onClose(func() error { n.storeWriters.Wait(); return nil })
	n.startWorkers(phaseStandby)
	n.log.Info("running as a standby, which serves no clients", zap.Stringer("repository", n.cfg.Standby))
	return nil
}

// runStandby follows the primary's backup. After a promotion, it makes the node restart.
func (n *Node) runStandby(ctx context.Context) {
	if n.standby.Run(ctx) == nil {
		n.log.Info("the standby is promoted: restarting as a member of the cluster")
		n.failed <- cmp.Or(n.dir.MarkStandby(false), errPromoted)
	}
}

// replaceStandbyMember takes over the ID of the member with this node's name, because a standby's layout cannot change.
func (n *Node) replaceStandbyMember(ctx context.Context) {
	r := replacer{changeService: changeService{n}}
	for deadline.Sleep(ctx, replacePollInterval) == nil {
		if lost, isDown := r.findLostMember(); isDown && n.standby.MayReplaceMember() {
			n.gossip.Yield(&takeOverError{lost.ID, "the layout of a standby is fixed"})
			return
		} else if isDown {
			r.logOnce("waiting until half of the standby's nodes confirm that it has not been promoted")
		}
	}
}

func (n *Node) serveStandby() error {
	n.registerMetrics()
	server, err := httpd.New(httpd.Config{
		Gate: access.NewGate(access.Config{
			Table: func() (access.Table, access.SyncState) { return n.standby.AccessTable(), access.Synced },
			Admin: func(token string) bool { return n.currentCredentials().admins.Has(token) }, Now: time.Now,
			Open: n.cfg.Open, IsOwnAddress: n.isOwnAddress,
		}),
		Audit: audit.New(cmp.Or(n.cfg.AuditLog, n.log)), Registry: n.registry, Log: n.log.Named("api"), SlowLog: &n.slowLog,
		TLS: n.tlsPort, Web: n.cfg.Web, Limits: httpd.Limits{Connections: n.cfg.MaxConnections}, Timeout: n.cfg.Defaults.Timeout,
	})
	if err != nil {
		return err
	}
	server.SetRoutes(append(n.standby.Routes(), n.standby.ProbeRoutes(promhttp.HandlerFor(n.registry, promhttp.HandlerOpts{}))...))
	server.RefuseOtherPaths(standby.Refusal)
	n.onClose(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		defer cancel()
		_ = server.Close(ctx) // a slow client must not fail the restart after a promotion
		return nil
	})
	n.serving.Go(func() { n.reportListenerError("client", server.Serve(n.listeners.client, httpd.DataPort, false)) })
	n.serving.Go(func() { n.reportListenerError("admin", server.Serve(n.listeners.admin, httpd.AdminPort, false)) })
	for _, ln := range []net.Listener{n.listeners.redis, n.listeners.sentinel} {
		n.serving.Go(func() { n.serveBriefly(n.running, ln, refuseRedisClient) })
	}
	return nil
}

// refuseRedisClient replies with an error that clients treat as temporary. Many send commands of their own first, and ignore errors.
func refuseRedisClient(c net.Conn, in *bufio.Reader) error {
	for {
		line, err := in.ReadSlice('\n')
		if err == nil && line[0] == '$' { // an argument, which needs no reply
			var length int
			if _, err = fmt.Sscanf(string(line), "$%d", &length); err == nil {
				_, err = in.Discard(length + len("\r\n"))
			}
		} else if err == nil {
			_, err = io.WriteString(c, "-LOADING "+standby.Refusal+"\r\n")
		}
		if err != nil {
			return err
		}
	}
}

func (n *Node) collectStandby(emit emitter) {
	emit.addGauge("standby_lag_seconds", "On a standby: the age of the oldest partition in its restore point, or its uptime if it has none. "+
		"Otherwise 0.", n.standby.LocalStatus().Lag)
}
