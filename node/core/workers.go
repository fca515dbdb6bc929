package core

import "github.com/starling-kv/starling/internal/diagnostics/background"

// listWorkers returns the background loops of the data path, which run from Connect until Close. Package node adds the loops
// that a simulation does not run, in its own workers.go.
//
// Add new ones at the end: each draws a random delay, so another order would change the run of every simulation seed.
func (c *Core) listWorkers() []background.Worker {
	r := &c.repairs
	return []background.Worker{
		{Name: "links", Run: c.links.Run, Immediate: true},
		{Name: "checkpoints", Run: r.keeper.Run},
		{Name: "admission", Run: c.admission.Run},
		{Name: "quarantine", Run: r.quarantine.Run},
		{Name: "hint_log", Run: r.hintLog.Run},
		{Name: "hinted_handoff", Run: r.replayer.Run},
		{Name: "read_repair", Run: r.readRepairer.Run},
		{Name: "anti_entropy", Run: r.exchanger.Run},
		{Name: "reaping", Run: r.reaper.Run},
		{Name: "rebalancing", Run: r.rebalancer.Run},
		{Name: "cleanup", Run: r.cleaner.Run},
		{Name: "key_feed", Run: c.feeder.Run},
		{Name: "rival_layouts", Run: r.rivals.Run},
		{Name: "bucket_sync", Run: newBucketAdmin(c).Run},
		{Name: "token_sync", Run: newAccessAdmin(c).Run},
		{Name: "migration", Run: c.migrator.Run},
		{Name: "clock_sync", Run: c.clockSync.Run},
		{Name: "releases", Run: c.maintainReleases},
		{Name: "pledges", Run: c.pledges.Run},
		{Name: "sessions", Run: c.runSessionRounds},
		{Name: "small_n_reports", Run: c.smallN.RunReports},
		{Name: "small_n_checks", Run: c.smallN.RunChecks},
		{Name: "small_n_sync", Run: c.smallN.NewSyncer().Run},
		{Name: "link_setup", Run: c.linkSetup.Run},
		{Name: "unique_indexes", Run: c.uniqueIndexes.Run, Immediate: true},
	}
}
