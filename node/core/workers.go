package core

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/background"
)

// A worker is a background loop, which runs until its context is done. It reports lasting failures to a [background.Job].
type worker struct {
	name      string
	run       func(context.Context)
	immediate bool // whether it starts without a random delay
}

// listWorkers returns all background loops of a core. Add new ones at the end: each draws a random delay, so another order
// would change the run of every simulation seed.
func (c *Core) listWorkers() []worker {
	r := &c.repairs
	return []worker{
		{name: "links", run: c.links.Run, immediate: true},
		{name: "checkpoints", run: r.keeper.Run},
		{name: "admission", run: c.admission.Run},
		{name: "quarantine", run: r.quarantine.Run},
		{name: "hint_log", run: r.hintLog.Run},
		{name: "hinted_handoff", run: r.replayer.Run},
		{name: "read_repair", run: r.readRepairer.Run},
		{name: "anti_entropy", run: r.exchanger.Run},
		{name: "reaping", run: r.reaper.Run},
		{name: "rebalancing", run: r.rebalancer.Run},
		{name: "cleanup", run: r.cleaner.Run},
		{name: "key_feed", run: c.feeder.Run},
		{name: "rival_layouts", run: r.rivals.Run},
		{name: "bucket_sync", run: newBucketAdmin(c).Run},
		{name: "token_sync", run: newAccessAdmin(c).Run},
		{name: "migration", run: c.migrator.Run},
		{name: "clock_sync", run: c.clockSync.Run},
		{name: "releases", run: c.maintainReleases},
		{name: "pledges", run: c.pledges.Run},
		{name: "sessions", run: c.runSessionRounds},
		{name: "small_n_reports", run: c.smallN.RunReports},
		{name: "small_n_checks", run: c.smallN.RunChecks},
		{name: "small_n_sync", run: c.smallN.NewSyncer().Run},
		{name: "link_setup", run: c.linkSetup.Run},
	}
}

// maxStartDelay limits the random delay before a worker starts.
const maxStartDelay = time.Millisecond

// startWorkers starts the background loops, which Close stops. They start after random delays, because some of their periods
// are multiples of others, and they would otherwise always wake up together.
func (c *Core) startWorkers() {
	random := forkRandom(c.world.Random)
	for _, w := range c.listWorkers() {
		if w.immediate {
			background.Start(&c.running, w.name, func() { w.run(c.stopping) })
			continue
		}
		delay := time.Duration(random() % uint64(maxStartDelay))
		background.Start(&c.running, w.name, func() {
			_ = deadline.Sleep(c.stopping, delay)
			w.run(c.stopping)
		})
	}
}
