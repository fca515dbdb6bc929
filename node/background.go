package node

import (
	"context"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/node/api/schema"
)

// watchLogQueue reports the state of the log's output until the node closes. A blocked write cannot report itself.
func (n *Node) watchLogQueue(ctx context.Context) {
	for n.cfg.LogQueue != nil && deadline.Sleep(ctx, time.Second) == nil {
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
