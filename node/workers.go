package node

import (
	"context"

	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/node/certificate"
)

// A phase is a point in a node's startup at which background loops start.
type phase int

const (
	phaseOpening phase = iota // the store is about to be opened
	phaseOpened               // the store is open
	phaseServing              // the node serves clients
	phaseStandby              // the node runs as a standby, instead of serving clients
)

// listWorkers returns the background loops that start in a phase. Those of the data path are listed in core/workers.go.
func (n *Node) listWorkers(p phase) []background.Worker {
	files, hasFiles := n.certificate.(*certificate.Files)
	certificateWatch := background.Worker{Name: "certificate", Run: n.watchCertificate}
	switch p {
	case phaseOpening:
		return []background.Worker{
			{Name: "certificate_files", Run: files.Run, Skip: !hasFiles},
			{Name: "scheduler_lag", Run: n.lag.run},
		}
	case phaseOpened:
		return []background.Worker{
			{Name: "file_presence", Run: n.guardFiles},
		}
	case phaseServing:
		return []background.Worker{
			{Name: "inbound_probes", Run: n.inbound.Run},
			{Name: "outbound_probes", Run: n.outbound.Run},
			{Name: "shared_settings", Run: n.agreement.Run},
			{Name: "fixed_settings", Run: n.watchFixedSettings},
			{Name: "pauses", Run: n.pauses.Run},
			{Name: "data_loss", Run: n.loss.Run},
			{Name: "departures", Run: n.disconnectDeparted},
			{Name: "access_sync", Run: n.awaitAccessSync},
			{Name: "token_uses", Run: n.trackTokenUses, Owner: &n.storeWriters},
			{Name: "redis_roster", Run: n.trackRedisNodes, Skip: n.redis == nil},
			{Name: "history", Run: n.recordHistory},
			{Name: "bucket_totals", Run: n.sizes.totals.Run},
			{Name: "quotas", Run: n.sizes.trackQuotas},
			{Name: "readiness", Run: inspector{n}.awaitReady},
			certificateWatch,
			{Name: "log_output", Run: n.watchLogQueue},
			{Name: "secret_file", Run: n.pollSecretFile},
			{Name: "secrets", Run: n.watchSecrets},
			{Name: "replacement", Run: (&replacer{changeService: changeService{n}}).run, Skip: !n.sharesName || n.Options().JoinManual},
		}
	case phaseStandby:
		return []background.Worker{
			certificateWatch,
			{Name: "standby", Run: n.runStandby, Owner: &n.storeWriters},
			{Name: "replacement", Run: n.replaceStandbyMember, Skip: !n.sharesName},
		}
	}
	return nil
}

// startWorkers starts the background loops of a phase. They stop when Close begins.
func (n *Node) startWorkers(p phase) { background.Start(n.running, &n.serving, n.listWorkers(p), nil) }

func (n *Node) trackRedisNodes(ctx context.Context) { n.redis.TrackNodes(ctx, &rosterCluster{node: n}) }
