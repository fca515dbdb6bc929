package doctor

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/node/api/schema"
)

// State is the input of a diagnosis: one node's view of the cluster, and each member's report about itself.
type State struct {
	schema.Cluster

	Repairs      map[string]schema.RepairState `json:"repairs"`          // each member's report about itself, by node name
	Unresponsive map[string]string             `json:"silent,omitempty"` // why a node sent no report, by node name
}

const (
	// LowSpaceFactor sets the threshold for warning about low disk space. The doctor warns below this
	// multiple of the minimum free space that a node needs to accept writes.
	LowSpaceFactor = 3
	// slowSync is the fsync latency above which a disk is reported as slow. Every write waits for an fsync.
	slowSync = 100 * time.Millisecond
	// certificateWarning is how long before a certificate expires the doctor starts to warn about it.
	certificateWarning = 7 * 24 * time.Hour
	// maxHintAge, maxRepairAge and maxReapDelay are the delays at which hinted handoff, anti-entropy and
	// tombstone garbage collection are reported as stuck. They are far longer than a healthy cluster needs.
	maxHintAge, maxRepairAge, maxReapDelay = 10 * time.Minute, time.Hour, time.Hour
	// maxStall is how long rebalancing may make no progress before it is reported.
	maxStall = time.Minute
	// freshBackup is the age up to which the doctor never warns that the last backup is too old.
	freshBackup = 48 * time.Hour
	// freshPoint is the same for a restore point. One that is older than freshBackup is taken to be from a retired follower.
	freshPoint = 3 * time.Minute
)

// Examine returns the cluster's problems, most severe first, followed by one finding that summarizes what is
// healthy.
func Examine(s State, now time.Time) []Finding {
	if s.Layout == nil {
		return []Finding{s.explainNoCluster()}
	}
	e := &examination{State: s, now: now}
	e.checkSecrets()
	e.checkCopies()
	e.checkDataLoss()
	e.checkQuorums()
	for _, n := range s.Nodes {
		switch {
		case e.isRetiring(n):
			e.reportRetiring(n)
		case e.isUncontacted(n): // already reported by checkQuorums
		case n.Member || n.Alive:
			e.checkNode(n)
		}
	}
	e.checkConfiguration()
	e.checkPacketLoss()
	e.checkRoundTrips()
	e.checkHomes()
	e.checkRebalancing()
	e.checkReplacement()
	e.checkBackup()
	e.checkTokens()
	e.suggestReplicasOnly()
	e.checkQuotas()
	e.checkUniqueIndexes()
	e.checkLinks()
	Sort(e.found)
	return append(e.found, Finding{Level: OK, Text: e.summarizeHealthy()})
}

// explainNoCluster returns the finding for a node that has not joined a cluster yet.
func (s State) explainNoCluster() Finding {
	f := Finding{Level: Fail, Text: s.Node + " has not joined a cluster yet", Row: NoStart, Remedy: "start its seed nodes"}
	if self, ok := s.findNode(s.Node); ok && len(self.Problems) > 0 {
		f.Remedy = strings.TrimPrefix(self.Problems[0], "layout: ")
	}
	return f
}

func (s State) findNode(name string) (schema.Node, bool) {
	i := slices.IndexFunc(s.Nodes, func(n schema.Node) bool { return n.Name == name })
	if i < 0 {
		return schema.Node{}, false
	}
	return s.Nodes[i], true
}

// examination collects the findings of one call of Examine.
type examination struct {
	State

	now            time.Time
	found          []Finding
	secretMismatch map[string]bool // nodes that are involved in a mismatch of cluster secrets
	// lacksMajority means that the queried node sees at most half of the members, so it may itself be cut off
	// by a network partition.
	lacksMajority bool
}

func (e *examination) addf(level Level, row Row, remedy, format string, args ...any) {
	e.found = append(e.found, Finding{Level: level, Row: row, Remedy: remedy, Text: fmt.Sprintf(format, args...)})
}

// checkQuorums reports partitions that cannot reach a quorum.
func (e *examination) checkQuorums() {
	var down []string
	members, unreachable := 0, 0
	for _, n := range e.Nodes {
		if !n.Member {
			continue
		}
		members++
		if n.Alive {
			continue
		}
		unreachable++
		if !n.Late && !e.secretMismatch[n.Name] && !e.isRetiring(n) {
			down = append(down, n.Name)
		}
	}
	e.lacksMajority = 2*unreachable >= members
	if e.checkUncontacted() || e.Layout.Copies.BelowQuorum == 0 {
		return
	}
	remedy := "see below"
	if len(down) > 0 {
		remedy = fmt.Sprintf("start %s; or, if they are running, check the network of %s", strings.Join(down, ", "), e.Node)
	}
	except := ""
	if zones := e.findServingZones(); len(zones) > 0 {
		except = " (local_quorum can still be used in " + strings.Join(zones, ", ") + ")"
	}
	e.addf(Fail, RequestsRefused, remedy, "requests are refused in %s of %s partitions: half or more of their replicas are down%s",
		humanize.Comma(int64(e.Layout.Copies.BelowQuorum)), humanize.Comma(int64(len(e.Layout.Partitions))), except)
}

// checkNode runs all per-node checks on n.
func (e *examination) checkNode(n schema.Node) {
	// Skip the reachability check for a node that is not a member, such as one waiting to replace a member.
	// Nodes track connections only to members.
	reached := !n.Member || e.checkReachable(n)
	report, reported := e.Repairs[n.Name]
	if !reported {
		if why := e.Unresponsive[n.Name]; reached && why != "" {
			e.addf(Warn, NotReached, "check the log of "+n.Name, "%s did not report its state (%s)", n.Name, why)
		}
		return
	}
	if e.checkLostFiles(n.Name, report) {
		return
	}
	e.checkStore(n, report)
	e.checkBackgroundJobs(n, report)
	if report.Machine != nil {
		e.checkMachine(n.Name, *report.Machine)
		e.checkPauses(n.Name, *report.Machine)
	}
	if off := fromSeconds(n.ClockOffset).Round(time.Second); off != 0 {
		e.addf(Warn, Clocks, "correct it, and enable NTP", "the clock of %s is %s", n.Name, formatOffset(off))
	}
	e.checkSyncState(n, report, reached)
	e.checkStartConfirmed(n, report)
	e.checkBacklogs(n.Name, report)
}

// checkRebalancing reports a topology change that is making no progress.
func (e *examination) checkRebalancing() {
	if c := e.Change; c != nil && c.Phase != schema.PhasePaused && fromSeconds(c.StalledSeconds) > maxStall {
		e.addf(Warn, CatchingUp, "starling cluster", "rebalancing (%s) has made no progress for %s", c.Description,
			FormatDuration(fromSeconds(c.StalledSeconds)))
	}
}

// lastBackup returns the newest backup known to any node, or nil if there is none.
func (e *examination) lastBackup() (last *schema.BackupInfo) {
	for _, report := range e.Repairs {
		if report.Backup != nil && (last == nil || report.Backup.Time.After(last.Time)) {
			last = report.Backup
		}
	}
	return last
}

// checkBackup reports a last backup that is incomplete, or older than twice the interval between the last two
// backups.
func (e *examination) checkBackup() {
	last := e.lastBackup()
	if last == nil {
		return
	}
	age, most := e.now.Sub(last.Time), freshBackup
	if last.Previous != nil {
		most = max(most, 2*last.Time.Sub(*last.Previous))
	}
	if age > most {
		e.addf(Warn, Backup, "run starling backup create, and find out why it did not run", "the last backup is %s old", FormatDuration(age))
	}
	if p := last.Point; p != nil && e.now.Sub(*p) > freshPoint && e.now.Sub(*p) < freshBackup {
		e.addf(Warn, RestorePoint, "see the log of starling backup follow", "the last restore point is %s old", FormatDuration(e.now.Sub(*p)))
	}
	if last.Lost+last.Unread+last.Inconsistent > 0 {
		e.addf(Warn, Backup, "run starling backup create when the cluster is healthy; starling backup list shows the last complete one",
			"the last backup is incomplete (partitions: %d lost, %d unread, %d inconsistent)", last.Lost, last.Unread, last.Inconsistent)
	} else if !last.Complete {
		e.addf(Warn, Backup, "run starling backup create when all members are up", "the last backup may be incomplete because a member was down")
	}
}

// summarizeHealthy describes in one line the aspects of the cluster that are healthy.
func (e *examination) summarizeHealthy() string {
	var parts []string
	var least, most, slowest time.Duration
	clocks := 0
	for _, report := range e.Repairs {
		if m := report.Machine; m != nil {
			ahead := fromSeconds(m.ClockAhead)
			if clocks++; clocks == 1 {
				least, most = ahead, ahead
			}
			least, most, slowest = min(least, ahead), max(most, ahead), max(slowest, fromSeconds(m.Sync))
		}
	}
	if clocks > 1 && most-least < time.Second {
		parts = append(parts, "clocks within "+formatMillis(max(most-least, time.Millisecond)))
	}
	if slowest > 0 && slowest <= slowSync {
		parts = append(parts, "syncs "+formatMillis(slowest))
	}
	parts = append(parts, e.summarizeRoundTrips()...)
	parts = append(parts, e.summarizeLinks()...)
	if l := e.Layout.Copies; l.Wanted > 0 && l.Fewest == l.Wanted && !e.lacksWrites() && e.allMembersReported() {
		parts = append(parts, fmt.Sprintf("%d of %d copies of every partition", l.Fewest, l.Wanted))
	}
	if last := e.lastBackup(); last != nil {
		parts = append(parts, fmt.Sprintf("backup %s old", FormatDuration(e.now.Sub(last.Time))))
	} else {
		parts = append(parts, "no backup yet")
	}
	return strings.Join(parts, "; ")
}

// lacksWrites reports whether some replica is known to lack data.
func (e *examination) lacksWrites() bool {
	for _, report := range e.Repairs {
		if slices.ContainsFunc(report.Hints, func(h schema.HintState) bool { return h.Count > 0 }) {
			return true
		}
	}
	return slices.ContainsFunc(e.found, func(f Finding) bool { return f.Row == DataLost || f.Row == FilesLost || f.Row == CatchingUp })
}

// allMembersReported reports whether every member has sent its state. The layout's count of copies relies on gossip, which takes
// seconds to notice that a node is down.
func (e *examination) allMembersReported() bool {
	return !slices.ContainsFunc(e.Nodes, func(n schema.Node) bool {
		_, reported := e.Repairs[n.Name]
		return n.Member && !reported
	})
}

// ListNonLinearizable returns one line for each Redis database that is not linearizable, because its keys
// have no homes (replicas that order their writes). The line gives the command that enables homes, or the
// reason why they cannot be enabled. The doctor does not count such a database as a problem.
func ListNonLinearizable(s State) (lines []string) {
	against := make(map[string]string)
	for _, report := range s.Repairs {
		for name, why := range report.WithoutHomes {
			// "why" says why the bucket cannot be made linearizable. Some nodes may report no obstacle, and
			// max keeps their empty string from hiding another node's reason.
			against[name] = max(against[name], why)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(against)) {
		line := fmt.Sprintf("%s is not linearizable, so concurrent increments may return the same number: "+
			"%s fixes that permanently", name, shell.Command("starling bucket set %s --home", name))
		if why := against[name]; why != "" {
			line = fmt.Sprintf("%s is not linearizable, so concurrent increments may return the same number: %s", name, why)
		}
		lines = append(lines, line)
	}
	return lines
}
