package doctor

import "github.com/starling-kv/starling/node/api/schema"

// checkLostFiles reports a node that lost a data file while it ran, and returns whether it did. The node's other
// symptoms follow from that, and their remedies would mislead.
func (e *examination) checkLostFiles(name string, report schema.RepairState) bool {
	if report.LostFile == "" {
		return false
	}
	e.addf(Fail, FilesLost, "keep the other nodes running; move the files back, and "+name+" exits for a restart; "+
		"or restart it with an empty directory and --rejoin-empty",
		"%s refuses writes and does not count as a replica (%s)", name, report.LostFile)
	return true
}

// checkBackgroundJobs reports the background work that keeps failing on a node.
func (e *examination) checkBackgroundJobs(n schema.Node, report schema.RepairState) {
	if n.Store != "" && n.Store != "ok" { // most jobs then fail, and checkStore reports the cause
		return
	}
	for _, job := range report.FailingJobs {
		if repeatsDatabaseProblem(job, report.Settings) {
			continue
		}
		e.addf(Warn, JobFails, job.Remedy, "%s has been unable to %s for %s (%s)",
			n.Name, job.Action, FormatDuration(fromSeconds(job.Seconds)), job.Error)
	}
}
