package doctor

import (
	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/internal/base/shell"
)

// quotaWarning is the share of its quota, in percent, from which a bucket is reported.
const quotaWarning = 90

// checkQuotas reports the buckets that are nearly full, and quotas that are not enforced. A full bucket is only a warning,
// because the cluster works as it was configured to.
func (e *examination) checkQuotas() {
	isReported, isSuspended := make(map[string]bool), false
	for _, n := range e.Nodes {
		m := e.Repairs[n.Name].Machine
		if m == nil {
			continue
		}
		for _, q := range m.Quotas {
			switch {
			case q.Suspended != "" && !isSuspended:
				isSuspended = true
				e.addf(Warn, Quota, "bring all nodes up", "%s may not be enforcing quotas: %s", n.Name, q.Suspended)
			case q.Suspended == "" && !isReported[q.Bucket] && 100*q.Used >= quotaWarning*q.Quota:
				isReported[q.Bucket] = true
				state := "is near its quota"
				if q.Used >= q.Quota {
					state = "has reached its quota, and refuses new data"
				}
				e.addf(Warn, Quota, "delete data, or run "+shell.Command("starling bucket set %s --quota SIZE", q.Bucket),
					"bucket %s %s: it holds about %s of %s", q.Bucket, state, humanize.IBytes(q.Used), humanize.IBytes(q.Quota))
			}
		}
	}
}
