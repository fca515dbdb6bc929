package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
)

// ExamineRollback checks whether the cluster can return to the previous release. A finding of level [Fail] blocks that, and one
// of level [Warn] names a feature that stops working. The function quote prepares a word for a shell.
func ExamineRollback(s State, now time.Time, quote func(string) string) []Finding {
	if s.Layout == nil {
		return []Finding{s.explainNoCluster()}
	}
	e := &examination{State: s, now: now}
	for _, l := range e.collectLinks() {
		e.found = append(e.found, explainLinkRollback(l, quote))
	}
	for _, n := range s.Nodes {
		report, reported := s.Repairs[n.Name]
		switch {
		case n.Gone, !n.Member && !n.MayBeRunning():
		case !reported:
			e.addf(Fail, "", "start it or remove it, as starling doctor advises", "%s could not be checked (%s)",
				n.Name, cmp.Or(s.Unresponsive[n.Name], "it is down"))
		default:
			e.checkRollbackBlockers(n.Name, report, quote)
			e.checkLostFeatures(report)
		}
	}
	Sort(e.found)
	if BlocksRollback(e.found) {
		return e.found
	}
	return append(e.found, Finding{
		Level: OK, Text: fmt.Sprintf("nothing on the nodes blocks a rollback to %v", release.Previous),
		Remedy: "check applications, derived tokens and backup jobs yourself, as docs/upgrading.md describes",
	})
}

// BlocksRollback reports whether any finding of [ExamineRollback] must be resolved first.
func BlocksRollback(found []Finding) bool {
	return slices.ContainsFunc(found, func(f Finding) bool { return f.Level == Fail })
}

// ExplainStandbyRollback returns the finding for a node or cluster that has not been promoted.
func ExplainStandbyRollback(subject string) Finding {
	return Finding{
		Level: Fail, Text: subject + " is a standby, whose data 0.5 refuses",
		Remedy: "keep it on this release until it has been promoted; see starling standby status",
	}
}

func explainLinkRollback(l linkReport, quote func(string) string) Finding {
	arguments := quote(l.bucket) + " " + quote(l.peer)
	if strings.HasPrefix(l.bucket, "-") || strings.HasPrefix(l.peer, "-") {
		arguments = "-- " + arguments
	}
	f := Finding{
		Level: Fail, Text: fmt.Sprintf("bucket %s has a link to %s, so 0.5 cannot open the data", l.bucket, l.peer),
		Remedy: "stop its writers in both clusters, and remove the link, which cannot be undone", Command: "starling link remove " + arguments,
	}
	if l.unfinished != "" {
		f.Remedy += "; it is inactive: " + l.unfinished
	}
	if len(l.obstacles) > 0 {
		f.Remedy += "; it is blocked, so repair it first, or add --force to give up its unsent writes"
	}
	return f
}

func (e *examination) checkRollbackBlockers(node string, report schema.RepairState, quote func(string) string) {
	r := report.Rollback
	e.checkLostFiles(node, report)
	if r.IsStandby {
		e.found = append(e.found, ExplainStandbyRollback(node))
		return // it still needs its settings
	}
	if r.IsConfigInvalid {
		e.addf(Fail, "", "correct the file; after SIGHUP, the node logs the error",
			"the settings of %s could not be checked, because %s is unreadable or invalid", node, r.ConfigFile)
	}
	for _, s := range r.Settings {
		e.found = append(e.found, explainNewSetting(node, s, quote(r.ConfigFile)))
	}
	// Release 0.5 merges a quarantined value back unless its own cluster has collected tombstones since.
	if r.WasLinked && report.Quarantined > 0 {
		e.addf(Fail, "", "review them with starling quarantine, and restore or discard them",
			"%s has quarantined records, from which 0.5 may bring back values that a linked cluster has deleted", node)
	}
}

func explainNewSetting(node string, s schema.NewSetting, quotedFile string) Finding {
	f := Finding{Level: Fail, Node: node, Remedy: "remove it, and restart the node"}
	subject, effect := "the flag --"+s.Name, "refuses"
	switch s.Source {
	case schema.SourceFile:
		subject, f.Remedy = s.Name+" in its configuration file", "remove it"
	case schema.SourceVariable:
		subject = "the variable STARLING_" + strings.ToUpper(strings.ReplaceAll(s.Name, "-", "_"))
	}
	switch d := setting.Find(s.Name); {
	case s.Value != "":
		subject = "the element " + s.Value + " of " + subject
	case s.Source == schema.SourceVariable:
		f.Level, f.Remedy, effect = Warn, "remove it", "ignores"
	case s.Source == schema.SourceFile && d.IsNew():
		f.Command = fmt.Sprintf(`sed -i '/^\W*%s\W*=/d' %s`, d.Name, quotedFile)
	}
	if step := setting.Find(s.Name).BeforeRemoval; step != "" {
		f.Remedy = step + ", then " + f.Remedy
	}
	f.Text = fmt.Sprintf("%s has %s, which %v %s", node, subject, release.Previous, effect)
	return f
}

// checkLostFeatures adds each warning only once, although most nodes report the same state.
func (e *examination) checkLostFeatures(report schema.RepairState) {
	warn := func(text, remedy string) {
		if f := (Finding{Level: Warn, Text: text, Remedy: remedy}); !slices.Contains(e.found, f) {
			e.found = append(e.found, f)
		}
	}
	if report.Machine != nil {
		for _, q := range report.Machine.Quotas {
			warn("bucket "+q.Bucket+" has a quota, which 0.5 keeps but does not enforce", "watch the disk space")
		}
	}
	if b := report.Backup; b != nil && b.Point != nil && e.now.Sub(*b.Point) < freshBackup {
		warn("the cluster has a continuous backup, whose restore points 0.5 can neither write nor read",
			"keep this release's binary for backup follow, prune and restore, and remove --with-tokens, or backups stop")
	}
	if report.Rollback.IsRestoring {
		warn("a restore is running or was interrupted, and 0.5 cannot fill its gaps safely from an older backup",
			"let it finish, or repeat it")
	}
	if report.Rollback.IsMigrating && e.OldestRelease == release.Current.String() { // in a mixed cluster, waiting does not help
		warn("a bucket that became linearizable is still being migrated, which 0.5 does not continue",
			"wait until starling bucket show names no pending node")
	}
	if report.Rollback.ExportsTraces {
		warn("nodes export traces to OpenTelemetry, which 0.5 does not", "silence the alerts that depend on them")
	}
}
