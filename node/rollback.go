package node

import "github.com/starling-kv/starling/node/api/schema"

// reportRollback returns the part of /repairs that only starling doctor --rollback reads.
func (n *Node) reportRollback() (report schema.Rollback) {
	if n.cfg.ReportNewSettings != nil {
		report = n.cfg.ReportNewSettings()
	}
	report.IsStandby, report.IsRestoring, report.ExportsTraces = n.isStandby(), n.Backups().IsRestoring(), n.cfg.TraceExporter != nil
	for _, e := range n.Buckets().All() {
		report.IsMigrating = report.IsMigrating || (!e.Deleted && e.IsMigratingToHomes())
		report.WasLinked = report.WasLinked || e.IsLinked() || e.LastUnlinking().At != 0
	}
	return report
}
