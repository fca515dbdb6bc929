package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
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
	for _, n := range s.Nodes {
		report, reported := s.Repairs[n.Name]
		switch {
		case n.Gone, !n.Member && !n.MayBeRunning():
		case !reported:
			e.addf(Fail, "", "start it or remove it, as starling doctor advises", "%s could not be checked (%s)",
				n.Name, cmp.Or(s.Unresponsive[n.Name], "it is down"))
		default:
			e.checkRollbackBlockers(n.Name, report, quote)
		}
	}
	if s.Access == string(access.LocalOnly) && len(listExposed(s.Nodes, nil)) > 0 {
		e.addf(Warn, "", "give all clients tokens, and run starling access close", "0.8 serves other machines without a token")
	}
	Sort(e.found)
	if BlocksRollback(e.found) {
		return e.found
	}
	return append(e.found, Finding{
		Level: OK, Text: fmt.Sprintf("nothing on the nodes blocks a rollback to %v", release.Previous),
		Remedy: "check your applications yourself, as docs/upgrading.md describes",
	})
}

// BlocksRollback reports whether any finding of [ExamineRollback] must be resolved first.
func BlocksRollback(found []Finding) bool {
	return slices.ContainsFunc(found, func(f Finding) bool { return f.Level == Fail })
}

// ExplainStandbyRollback returns the finding for a cluster that has not been promoted, whose nodes do not report their settings.
func ExplainStandbyRollback() Finding {
	return Finding{
		Level: Warn, Text: "this cluster is a standby, so the settings of its nodes were not checked",
		Remedy: "check them yourself, as docs/upgrading.md describes",
	}
}

func (e *examination) checkRollbackBlockers(node string, report schema.RepairState, quote func(string) string) {
	r := report.Rollback
	e.checkLostFiles(node, report)
	if r.IsConfigInvalid {
		e.addf(Fail, "", "correct the file; after SIGHUP, the node logs the error",
			"the settings of %s could not be checked, because %s is unreadable or invalid", node, r.ConfigFile)
	}
	for _, s := range r.Settings {
		if setting.Find(s.Name).IsNew() { // a node of the previous release reports the settings that were new in that release
			e.found = append(e.found, explainNewSetting(node, s, quote(r.ConfigFile)))
		}
	}
}

func explainNewSetting(node string, s schema.NewSetting, quotedFile string) Finding {
	f := Finding{Level: Fail, Node: node, Remedy: "remove it, and restart the node"}
	subject, effect := "the flag --"+s.Name, "refuses"
	switch s.Source {
	case schema.SourceFile:
		subject, f.Remedy = s.Name+" in its configuration file", "remove it"
		f.Command = fmt.Sprintf(`sed -i '/^\W*%s\W*=/d' %s`, s.Name, quotedFile)
	case schema.SourceVariable:
		subject = "the variable STARLING_" + strings.ToUpper(strings.ReplaceAll(s.Name, "-", "_"))
		f.Level, f.Remedy, effect = Warn, "remove it", "ignores"
	}
	f.Text = fmt.Sprintf("%s has %s, which %v %s", node, subject, release.Previous, effect)
	return f
}
