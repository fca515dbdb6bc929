package doctor

import (
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/node/api/schema"
)

// settlingTime is how long a node that has just started may need to contact the other members.
const settlingTime = 10 * time.Second

// keepRunning is the remedy for findings that the cluster repairs by itself.
const keepRunning = "keep the other nodes running; starling cluster shows the progress"

// retrySoon is the remedy for findings about a node that has just started.
const retrySoon = "run starling doctor again in a few seconds"

// hasJustStarted reports whether a node has been running for less than settlingTime.
func (e *examination) hasJustStarted(name string) bool {
	m := e.Repairs[name].Machine
	return m != nil && fromSeconds(m.Uptime) < settlingTime
}

// FindLost returns the partitions whose data any node reports as lost, in ascending order, and when the first
// loss was detected.
func FindLost(s State) (partitions []int, since time.Time) {
	for _, report := range s.Repairs {
		if c := report.Copies; c != nil && len(c.Lost) > 0 {
			partitions = append(partitions, c.Lost...)
			if since.IsZero() || c.LostSince.Before(since) {
				since = c.LostSince
			}
		}
	}
	slices.Sort(partitions)
	return slices.Compact(partitions), since
}

// checkDataLoss reports partitions of which every replica lost its disk.
func (e *examination) checkDataLoss() {
	if lost, since := FindLost(e.State); len(lost) > 0 {
		e.addf(Fail, DataLost, "restore a backup if you have one, then run starling cluster acknowledge-loss",
			"data was lost in %s of %s partitions, because all their replicas lost their disks (detected %s)",
			humanize.Comma(int64(len(lost))), humanize.Comma(int64(len(e.Layout.Partitions))), since.UTC().Format(time.RFC3339))
	}
}

// hasSuccessor reports whether n is a member and a new node with the same name is running.
func (e *examination) hasSuccessor(n schema.Node) bool {
	return n.Member && slices.ContainsFunc(e.Nodes, func(o schema.Node) bool { return o.Name == n.Name && o.Alive && !o.Member })
}

// isRetiring reports whether n is a member that must not be started again, because the cluster
// is replacing or removing it.
func (e *examination) isRetiring(n schema.Node) bool {
	return n.Gone || e.hasSuccessor(n) && (!n.Alive || len(e.complaintsAbout(n.Name).by) > 0)
}

// reportRetiring explains what is happening to a member for which isRetiring is true.
func (e *examination) reportRetiring(n schema.Node) {
	switch {
	case n.Gone && e.Change == nil && slices.ContainsFunc(e.Nodes, func(o schema.Node) bool { return o.Member && !o.Gone && !o.Alive }):
		e.addf(Warn, CatchingUp, "start the members that are down, or remove them if they will not return",
			"%s holds the place of a removed node in the partitions that it shared with a member that is down", n.Name)
	case !e.hasSuccessor(n):
		e.addf(Warn, CatchingUp, keepRunning, "%s was removed, and other nodes are taking over its partitions", n.Name)
	case e.Change != nil:
		e.addf(Warn, CatchingUp, keepRunning, "%s is being replaced by a new node of the same name", n.Name)
	default:
		e.addf(Warn, CatchingUp, "wait a few seconds; or, if the new node has --join=manual: "+SuggestForLostMember(n.Name, n.Name),
			"%s is down, and a new node of the same name is waiting to replace it", n.Name)
	}
}

// checkReplacement reports a node replacement in progress that no other finding covers. The newest ring
// layout lists the new node as soon as the replacement begins, but quorums still include the old node until
// its partitions are copied.
func (e *examination) checkReplacement() {
	reported := slices.ContainsFunc(e.found, func(f Finding) bool { return f.Row == CatchingUp })
	if e.Change != nil && strings.Contains(e.Change.Description, " replaced by ") && !reported {
		e.addf(Warn, CatchingUp, keepRunning, "a replacement has not finished (%s)", e.Change.Description)
	}
}

// isUncontacted reports whether a member seems down only because the queried node has just started and has
// not been in contact with it yet.
func (e *examination) isUncontacted(n schema.Node) bool {
	return n.Member && !n.Alive && e.hasJustStarted(e.Node) &&
		!e.isRetiring(n) && !e.secretMismatch[n.Name] && len(e.complaintsAbout(n.Name).by) == 0
}

// checkUncontacted reports the members for which isUncontacted is true, and returns whether there are any.
func (e *examination) checkUncontacted() bool {
	names := e.listNames(e.isUncontacted)
	if len(names) > 0 {
		e.addf(Warn, NoStart, retrySoon, "%s has just started, and has not heard from %s yet", e.Node, english.WordSeries(names, "and"))
	}
	return len(names) > 0
}

// checkStartConfirmed reports a restarted node that does not serve its data, because too few members are up
// to confirm that its disk was not rolled back.
func (e *examination) checkStartConfirmed(n schema.Node, report schema.RepairState) {
	m := report.Machine
	if !n.Member || report.Sync.Registered || !e.lacksMajority || e.secretMismatch[n.Name] ||
		m == nil || fromSeconds(m.Uptime) < settlingTime {
		return
	}
	down := e.listNames(func(o schema.Node) bool { return o.Member && !o.Alive })
	e.addf(Fail, StartUnconfirmed,
		"start "+strings.Join(down, ", ")+"; or, if its disk was not restored from a snapshot or copy: "+
			shell.Command("starling cluster confirm-start %s", n.Name),
		"%s was restarted and does not serve its data, because too few members are up to confirm that its disk was not rolled back", n.Name)
}

// findServingZones returns the zones in which a majority of the members is alive.
func (e *examination) findServingZones() (zones []string) {
	balance := make(map[string]int) // by zone, the number of live members minus the number of down members
	for _, n := range e.Nodes {
		switch {
		case !n.Member || n.Zone == "":
		case n.Alive && e.Repairs[n.Name].Sync.Registered:
			balance[n.Zone]++
		default:
			balance[n.Zone]--
		}
	}
	for zone, b := range balance {
		if b > 0 {
			zones = append(zones, zone)
		}
	}
	slices.Sort(zones)
	return zones
}

// listNames returns the names of the nodes that match.
func (e *examination) listNames(match func(schema.Node) bool) (names []string) {
	for _, n := range e.Nodes {
		if match(n) {
			names = append(names, n.Name)
		}
	}
	return names
}
