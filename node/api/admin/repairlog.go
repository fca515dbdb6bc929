package admin

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

var knownRepairLogParams = append(slices.Clone(knownTopParams), parse.Param[topParams]{
	Name: "kind", Set: func(p *topParams, v string) error {
		if p.kind = v; !slices.Contains(repairlog.Kinds, v) {
			return fmt.Errorf("%q: use one of %s", v, strings.Join(repairlog.Kinds, ", "))
		}
		return nil
	},
})

// getRepairLog responds with the most recent repairs of all nodes, or with self=true only of this one.
func (s *Service) getRepairLog(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, knownRepairLogParams)
	if err != nil {
		return err
	}
	var out schema.RepairLog
	if !p.self {
		out = s.gatherRepairLogs(x)
	}
	repairs, idle := s.Repairs.RecentRepairs()
	matches := func(e repairlog.Entry) bool {
		return (p.kind == "" || e.Kind == p.kind) && (e.Bucket == "" || x.Visitor().CanRead(e.Bucket))
	}
	limit := cmp.Or(p.limit, defaultTopLimit)
	out.Entries = repairlog.SelectNewest(append(out.Entries, repairs...), limit, matches)
	out.Idle = repairlog.SelectNewest(append(out.Idle, idle...), limit, matches)
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// gatherRepairLogs returns the whole repair logs of the other nodes. The client's limit can apply only after the
// entries that it may not see have been removed.
func (s *Service) gatherRepairLogs(x *httpd.Exchange) schema.RepairLog {
	reports, silent := gatherReports[schema.RepairLog](s, x, fmt.Sprint("/repair-log?self=true&limit=", maxTopLimit))
	out := schema.RepairLog{Silent: silent}
	for _, r := range reports {
		out.Entries, out.Idle = append(out.Entries, r.Entries...), append(out.Idle, r.Idle...)
	}
	return out
}
