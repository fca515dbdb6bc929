package membership

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// Stats holds the gossip counters since Start.
type Stats struct {
	Refused        map[Reason]uint64 // refused announcements and state exchanges, by reason
	Contacts       uint64            // state exchanges that this node started in addition to memberlist's periodic ones
	ContactsFailed uint64            // number of the state exchanges counted in Contacts that failed
}

type counters struct {
	refused                  [numReasons]atomic.Uint64
	contacts, contactsFailed atomic.Uint64
}

// Stats returns the current gossip counters.
func (g *Gossip) Stats() Stats {
	s := Stats{
		Refused:        make(map[Reason]uint64, numReasons),
		Contacts:       g.stats.contacts.Load(),
		ContactsFailed: g.stats.contactsFailed.Load(),
	}
	for r := range numReasons {
		s.Refused[r] = g.stats.refused[r].Load()
	}
	return s
}

// These constants control how gossip logs the nodes that it refuses. The first refusal of a node for a given
// reason is logged at info level, because that node usually notices the problem and exits, or is waiting to
// replace a member that is down. Refusals that continue for refusalWarnAfter are logged as a warning, once
// per refusalInterval.
const (
	refusalInterval  = time.Minute
	refusalWarnAfter = 20 * time.Second
	maxRefusals      = 256 // largest number of (refused node, reason) pairs that a refusalLog remembers
)

// refusalLog remembers recent refusals of other nodes, to limit how often they are logged.
type refusalLog struct {
	mu     sync.Mutex
	series map[refusalKey]refusalSeries
}

type refusalKey struct {
	name   string
	reason Reason
}

// refusalSeries describes repeated refusals of one node for one reason. The series ends after a minute
// without a refusal.
type refusalSeries struct{ first, last, warned time.Time }

// addRefusal records that gossip has refused a node, and reports whether and at which level to log that.
func (l *refusalLog) addRefusal(now time.Time, r *refusal) (level zapcore.Level, log bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	key := refusalKey{r.name, r.reason}
	row, ok := l.series[key]
	if !ok || now.Sub(row.last) >= refusalInterval {
		row, level, log = refusalSeries{first: now}, zap.InfoLevel, true
	}
	row.last = now
	if now.Sub(row.first) >= refusalWarnAfter && now.Sub(row.warned) >= refusalInterval {
		row.warned, level, log = now, zap.WarnLevel, true
	}
	if l.series == nil || !ok && len(l.series) >= maxRefusals {
		l.series = make(map[refusalKey]refusalSeries)
	}
	l.series[key] = row
	return level, log
}

// clearNameConflict forgets the refusals of other nodes that claimed name. It is called when the name's
// rightful holder comes alive.
func (l *refusalLog) clearNameConflict(name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.series, refusalKey{name, TakenName})
}

// NameConflicts returns the node names that a second node, with a different id and data directory, has tried
// to use within the given time.
func (g *Gossip) NameConflicts(within time.Duration) (names []string) {
	g.refusals.mu.Lock()
	defer g.refusals.mu.Unlock()
	for key, row := range g.refusals.series {
		if key.reason == TakenName && time.Since(row.last) < within {
			names = append(names, key.name)
		}
	}
	slices.Sort(names)
	return names
}

// recordRefusal counts that gossip has refused a node, and logs it unless the same refusal was logged
// recently.
func (g *Gossip) recordRefusal(r *refusal) {
	g.stats.refused[r.reason].Add(1)
	if level, log := g.refusals.addRefusal(time.Now(), r); log {
		g.log.Log(level, "refused another node", zap.Stringer("reason", r.reason), zap.String("node", r.name), zap.String("why", r.text))
	}
}
