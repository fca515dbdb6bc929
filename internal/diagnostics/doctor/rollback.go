package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/release"
)

// ExamineRollback checks whether the cluster can return to the previous release. A finding of level [Fail] blocks that, and one
// of level [Warn] names a feature that stops working.
func ExamineRollback(s State, now time.Time) []Finding {
	if s.Layout == nil {
		return []Finding{s.explainNoCluster()}
	}
	e := &examination{State: s, now: now}
	var indexes []string
	for _, n := range s.Nodes {
		report, reported := s.Repairs[n.Name]
		switch {
		case n.Gone, !n.Member && !n.MayBeRunning():
		case !reported:
			e.addf(Fail, "", "start it or remove it, as starling doctor advises", "%s could not be checked (%s)",
				n.Name, cmp.Or(s.Unresponsive[n.Name], "it is down"))
		default:
			e.checkLostFiles(n.Name, report)
			if report.Machine != nil {
				indexes = append(indexes, report.Machine.Indexes...)
			}
		}
	}
	slices.Sort(indexes)
	for _, name := range slices.Compact(indexes) {
		e.addf(Fail, "", "run "+shell.Command("starling index drop %s", strings.Fields(name)...),
			"0.8 does not start while a bucket has an index (%s)", name)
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

// ExplainStandbyRollback returns the finding for a cluster that has not been promoted, whose nodes do not report their state.
func ExplainStandbyRollback() Finding {
	return Finding{
		Level: Warn, Text: "this cluster is a standby, so its nodes were not checked",
		Remedy: "follow the step for a standby in docs/upgrading.md",
	}
}
