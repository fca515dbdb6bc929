package quarantine

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// Verdict says what becomes of a record in quarantine.
type Verdict = reap.Verdict

// The verdicts: see [reap.Judge].
const (
	Keep    = reap.Keep
	Drop    = reap.Drop
	Restore = reap.Restore
)

// judge is [reap.Judge], but keeps what was held for another node: restored here, it
// would be served by nobody.
func (q *Quarantine) judge(partition uint16, key kv.Key, quarantined, present kv.Record, then, now uint64) Verdict {
	verdict := reap.Judge(key, quarantined, present, then, now)
	if verdict == Restore && !slices.Contains(q.Owners(partition, int(max(quarantined.NMax, present.NMax))), q.Self) {
		return Keep
	}
	return verdict
}

// refusedAfter is the age at which every coordinator refuses a write id, whatever the
// clocks of two of them differ by.
const refusedAfter = 2 * coordinator.WriteIDWindow

// judgeElsewhere decides on a record that this node cannot merge, beside what the owners of
// its key have seen: it goes if they know it. A receipt also goes once it is old. Until then
// the node may become an owner, and merge the increment: it needs the receipt with it, as
// long as another attempt may come under the same write id.
func judgeElsewhere(key kv.Key, quarantined, present kv.Record, now time.Time) Verdict {
	_, id, receipt := key.Received()
	spent := receipt && now.Sub(id.Issued()) > refusedAfter
	if spent || reap.Judge(key.Own(), quarantined, present, 0, 1) == Drop { // as if something was reaped: nothing is merged
		return Drop
	}
	return Keep
}
