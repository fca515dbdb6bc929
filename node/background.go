package node

import (
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/resp"
)

// startWorkers starts the background loops that a serving node adds to those of its core. A few others start with the
// resource that they maintain, such as the store or the certificate files. All stop when Close begins.
func (n *Node) startWorkers(samples *history, sizes usageService) {
	for _, w := range []struct {
		name string
		run  func()
		skip bool
	}{
		{name: "inbound_probes", run: func() { n.inbound.Run(n.running) }},
		{name: "outbound_probes", run: func() { n.outbound.Run(n.running) }},
		{name: "shared_settings", run: func() { n.agreement.Run(n.running) }},
		{name: "fixed_settings", run: n.watchFixedSettings},
		{name: "pauses", run: func() { n.pauses.Run(n.running) }},
		{name: "data_loss", run: func() { n.loss.Run(n.running) }},
		{name: "departures", run: n.disconnectDeparted},
		{name: "access_sync", run: n.awaitAccessSync},
		{
			name: "redis_roster", run: func() { n.redis.TrackNodes(n.running, &rosterCluster{node: n}) },
			skip: n.redis == nil || n.cfg.Redis.Mode == resp.NoMode,
		},
		{name: "history", run: func() { n.recordHistory(n.running, samples) }},
		{name: "quotas", run: sizes.trackQuotas},
		{name: "readiness", run: inspector{n}.awaitReady},
		{name: "certificate", run: n.watchCertificate},
		{name: "log_output", run: n.watchLogQueue},
		{name: "secrets", run: n.watchSecrets},
		{name: "replacement", run: (&replacer{changeService: changeService{n}}).run, skip: !n.sharesName || n.Options().JoinManual},
	} {
		if !w.skip {
			background.Start(&n.serving, w.name, w.run)
		}
	}
}

// watchLogQueue reports the state of the log's output until the node closes. A blocked write cannot report itself.
func (n *Node) watchLogQueue() {
	for n.cfg.LogQueue != nil && deadline.Sleep(n.running, time.Second) == nil {
		_, err := n.cfg.LogQueue.Status()
		_ = background.LogOutput.Report(n.log, err)
	}
}

// listFailingJobs returns the background jobs that keep failing.
func (n *Node) listFailingJobs() (all []schema.FailingJob) {
	for _, job := range background.Jobs {
		if f, found := n.jobs.FindLasting(job); found {
			first, _, _ := strings.Cut(f.Err.Error(), "\n") // joined errors have one line each
			all = append(all, schema.FailingJob{
				Name: job.Name, Action: job.Action, Remedy: job.Remedy, Error: first, Seconds: time.Since(f.First).Seconds(),
			})
		}
	}
	return all
}

func (n *Node) collectBackground(emit emitter) {
	for _, job := range background.Jobs {
		_, failing := n.jobs.FindLasting(job)
		emit.addFlag("background_failing", "1 if a background job keeps failing. starling doctor shows the error.", failing, "name", job.Name)
	}
	emit.addFlag("store_files_lost", "1 if a data file was removed, truncated or replaced while the node ran.", n.files.describeLoss() != "")
	drops, _ := n.cfg.LogQueue.Status()
	const dropped = "Log lines that were dropped because standard error stalled or failed. The log is node or audit."
	emit.addCounter("log_dropped_lines_total", dropped, drops.Ordinary, "log", "node")
	emit.addCounter("log_dropped_lines_total", dropped, drops.Audit, "log", "audit")
}
