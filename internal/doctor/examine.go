package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/node/api/schema"
)

// State is what one node knows of the cluster, and what each member tells of itself.
type State struct {
	schema.Cluster

	Repairs map[string]schema.RepairState `json:"repairs"`          // by node
	Silent  map[string]string             `json:"silent,omitempty"` // by node: why it has told nothing of itself
}

const (
	// FewTimes is how many times the space below which writes are refused should be free.
	FewTimes = 3
	// slowSync is what no disk should take for a sync: each write waits for one.
	slowSync = 100 * time.Millisecond
	// endsSoon is when a certificate should have been replaced.
	endsSoon = 7 * 24 * time.Hour
	// lateHints, lateCompare and lateReap are far longer than repairs take where nothing is wrong.
	lateHints, lateCompare, lateReap = 10 * time.Minute, time.Hour, time.Hour
	// stuck is how long a change of the cluster may come no nearer to its end.
	stuck = time.Minute
	// freshBackup is the age up to which a backup is never old.
	freshBackup = 48 * time.Hour
)

// Examine returns what is wrong, the worst first, and behind that what is well.
func Examine(s State, now time.Time) []Finding {
	if s.Layout == nil {
		return []Finding{s.homeless()}
	}
	e := &examination{State: s, now: now}
	e.secrets()
	e.checkDataLoss()
	e.quorums()
	for _, n := range s.Nodes {
		switch {
		case e.isRetiring(n):
			e.reportRetiring(n)
		case e.isUnheard(n): // quorums has reported it
		case n.Member || n.Alive:
			e.node(n)
		}
	}
	e.packets()
	e.change()
	e.checkReplacement()
	e.backup()
	Sort(e.found)
	return append(e.found, Finding{Level: OK, Text: e.well()})
}

// homeless is what there is to say before the node that was asked is in a cluster.
func (s State) homeless() Finding {
	f := Finding{Level: Fail, Text: s.Node + " is in no cluster yet", Row: NoStart, Remedy: "start the nodes that its seeds name"}
	if self, ok := s.named(s.Node); ok && len(self.Problems) > 0 {
		f.Remedy = strings.TrimPrefix(self.Problems[0], "layout: ")
	}
	return f
}

func (s State) named(name string) (schema.Node, bool) {
	i := slices.IndexFunc(s.Nodes, func(n schema.Node) bool { return n.Name == name })
	if i < 0 {
		return schema.Node{}, false
	}
	return s.Nodes[i], true
}

// examination gathers findings.
type examination struct {
	State

	now       time.Time
	found     []Finding
	strangers map[string]bool // nodes between which secrets differ
	alone     bool            // the node that was asked sees half of the members or fewer: it may be the one that is cut off
}

func (e *examination) addf(level Level, row Row, remedy, format string, args ...any) {
	e.found = append(e.found, Finding{Level: level, Row: row, Remedy: remedy, Text: fmt.Sprintf(format, args...)})
}

// quorums reports partitions whose requests are refused.
func (e *examination) quorums() {
	var down []string
	members, away := 0, 0
	for _, n := range e.Nodes {
		if !n.Member {
			continue
		}
		members++
		if n.Alive {
			continue
		}
		away++
		if !e.strangers[n.Name] && !e.isRetiring(n) {
			down = append(down, n.Name)
		}
	}
	e.alone = 2*away >= members
	if e.checkUnheard() || e.Layout.Copies.Short == 0 {
		return
	}
	remedy := "see below"
	if len(down) > 0 {
		remedy = fmt.Sprintf("start %s; or, if these run, see to the network of %s", strings.Join(down, ", "), e.Node)
	}
	except := ""
	if zones := e.findServingZones(); len(zones) > 0 {
		except = " (local_quorum can still be used in " + strings.Join(zones, ", ") + ")"
	}
	e.addf(Fail, RequestsRefused, remedy, "requests are refused in %s of %s partitions: half of the copies or more are away%s",
		humanize.Comma(int64(e.Layout.Copies.Short)), humanize.Comma(int64(len(e.Layout.Partitions))), except)
}

// node examines one node.
func (e *examination) node(n schema.Node) {
	// Nodes track their connections only to members, so a complaint is never about a member's successor.
	reached := !n.Member || e.reached(n)
	told, tells := e.Repairs[n.Name]
	if !tells {
		if why := e.Silent[n.Name]; reached && why != "" {
			e.addf(Warn, NotReached, "see the log of "+n.Name, "%s does not tell how it is (%s)", n.Name, why)
		}
		return
	}
	e.store(n, told)
	if told.Machine != nil { // else the node is of the previous release
		e.machine(n.Name, *told.Machine)
	}
	if off := seconds(n.ClockOff).Round(time.Second); off != 0 {
		e.addf(Warn, Clocks, "set it, and have NTP keep it right", "the clock of %s is %s", n.Name, offBy(off))
	}
	e.standing(n, told, reached)
	e.checkStartConfirmed(n, told)
	e.owed(n.Name, told)
}

// change reports a change of the cluster that makes no progress.
func (e *examination) change() {
	if c := e.Change; c != nil && c.Phase != schema.PhasePaused && seconds(c.Still) > stuck {
		e.addf(Warn, CatchingUp, "starling cluster", "the cluster changes (%s), without progress for %s", c.What, Lasting(seconds(c.Still)))
	}
}

// lastBackup is the newest backup that any node was told of; nil: none.
func (e *examination) lastBackup() (last *schema.BackupMade) {
	for _, told := range e.Repairs {
		if told.Backup != nil && (last == nil || told.Backup.Time.After(last.Time)) {
			last = told.Backup
		}
	}
	return last
}

// backup examines the last backup. It is old once two more should have been made.
func (e *examination) backup() {
	last := e.lastBackup()
	if last == nil {
		return
	}
	age, most := e.now.Sub(last.Time), freshBackup
	if last.Before != nil {
		most = max(most, 2*last.Time.Sub(*last.Before))
	}
	if age > most {
		e.addf(Warn, Backup, "starling backup create, and see why it was not run", "the last backup is %s old", Lasting(age))
	}
	if !last.Whole {
		e.addf(Warn, Backup, "starling backup create, once all members are up", "the last backup lacks what a member alone had that was away")
	}
}

// well says in one line what is as it should be.
func (e *examination) well() string {
	var parts []string
	var least, most, slowest time.Duration
	clocks := 0
	for _, told := range e.Repairs {
		if m := told.Machine; m != nil {
			ahead := seconds(m.ClockAhead)
			if clocks++; clocks == 1 {
				least, most = ahead, ahead
			}
			least, most, slowest = min(least, ahead), max(most, ahead), max(slowest, seconds(m.Sync))
		}
	}
	if clocks > 1 && most-least < time.Second {
		parts = append(parts, "clocks within "+millis(max(most-least, time.Millisecond)))
	}
	if slowest > 0 && slowest <= slowSync {
		parts = append(parts, "syncs "+millis(slowest))
	}
	incomplete := slices.ContainsFunc(e.found, func(f Finding) bool { return f.Row == DataLost || f.Row == CatchingUp })
	if l := e.Layout.Copies; l.Wanted > 0 && l.Fewest == l.Wanted && !incomplete {
		parts = append(parts, fmt.Sprintf("%d of %d copies of every partition", l.Fewest, l.Wanted))
	}
	if last := e.lastBackup(); last != nil {
		parts = append(parts, fmt.Sprintf("backup %s old", Lasting(e.now.Sub(last.Time))))
	} else {
		parts = append(parts, "no backup yet")
	}
	return strings.Join(parts, "; ")
}
