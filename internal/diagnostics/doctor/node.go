package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/node/api/schema"
)

func formatOffset(off time.Duration) string {
	if off < 0 {
		return (-off).String() + " behind"
	}
	return off.String() + " ahead"
}

// checkStore reports a node that refuses writes or has lost data on its disk.
func (e *examination) checkStore(n schema.Node, report schema.RepairState) {
	switch n.Store {
	case "full":
		text := n.Name + " refuses writes: its disk is full"
		if m := report.Machine; m != nil && m.DiskFree < max(m.DiskMinimum, m.DiskResume) {
			text = fmt.Sprintf("%s refuses writes: %s are free on its disk, and it needs %s",
				n.Name, humanize.Bytes(m.DiskFree), humanize.Bytes(max(m.DiskMinimum, m.DiskResume)))
		}
		e.addf(Fail, DiskFull, MoreSpace, "%s", text)
	case "failed":
		e.addf(Fail, DiskFailed, "check dmesg on its host, and restart "+n.Name, "%s accepts no more writes: its disk failed", n.Name)
	case "short of open files":
		e.addf(Fail, OpenFiles, moreFiles, "%s refuses writes: it has reached its open file limit", n.Name)
	}
	if d := report.Sync.Suspect; d > 0 {
		e.addf(Warn, DiskFailed, "check dmesg on its host; other replicas have the data", "the disk of %s has lost data in %s",
			n.Name, english.Plural(d, "key range", "key ranges"))
	}
}

const (
	moreFiles = "set LimitNOFILE=65536 in its systemd unit, or ulimit -n 65536"
	// MoreSpace is the remedy for a disk that is full or nearly full.
	MoreSpace = "free some space, or enlarge the disk"
)

// DescribeVolatileDisk returns the finding for a node whose data directory is on tmpfs or ramfs.
func DescribeVolatileDisk(name string) Finding {
	return Finding{
		Level: Warn, Row: DiskVolatile, Remedy: "move it to a disk while the node is stopped",
		Text: "the data directory of " + name + " is in memory (tmpfs or ramfs), so a reboot erases it",
	}
}

func (e *examination) checkMemoryLimit(name string, m schema.MemoryLimit) {
	switch {
	case m.Bytes > 0 && m.Bytes < m.Needed:
		e.addf(Warn, Memory, "raise memory-limit to at least "+humanize.IBytes(m.Needed),
			"the memory limit of %s is too low (%s), so garbage collection uses much CPU", name, humanize.IBytes(m.Bytes))
	case m.Available > 0 && m.Bytes > m.Available:
		e.addf(Warn, Memory, "lower memory-limit to well below "+humanize.IBytes(m.Available),
			"the memory limit of %s is too high (%s), so the kernel may kill the node", name, humanize.IBytes(m.Bytes))
	}
}

// checkMachine checks a node's memory and open file limits, file system, free space, fsync latency and certificate.
func (e *examination) checkMachine(name string, m schema.Machine) {
	e.checkMemoryLimit(name, m.MemoryLimit)
	if m.DiskInMemory && !m.Development { // a development cluster is in the temporary directory, which is often a tmpfs
		f := DescribeVolatileDisk(name)
		e.addf(f.Level, f.Row, f.Remedy, "%s", f.Text)
	}
	if m.OpenFiles < m.FilesNeeded {
		e.addf(Warn, OpenFiles, moreFiles, "%s may open %s files, and needs %s",
			name, humanize.Comma(int64(m.OpenFiles)), humanize.Comma(int64(m.FilesNeeded)))
	}
	if n, _ := e.findNode(name); n.Store != "full" && m.DiskFree >= m.DiskMinimum && m.DiskFree < LowSpaceFactor*m.DiskMinimum {
		e.addf(Warn, DiskFull, MoreSpace, "the disk of %s is nearly full: %s are free, and below %s it refuses writes",
			name, humanize.Bytes(m.DiskFree), humanize.Bytes(m.DiskMinimum))
	}
	if took := fromSeconds(m.Sync); took > slowSync {
		e.addf(Warn, DiskSlow, "give it a faster or dedicated disk",
			"writes are slow on %s: an fsync takes %v", name, formatMillis(took))
	}
	if left := m.CertificateExpiry.Sub(e.now); m.CertificateFile != "" && left < certificateWarning {
		remedy := "write a new one to " + m.CertificateFile
		if left < 0 {
			e.addf(Fail, Certificate, remedy, "the certificate of %s has expired, so HTTPS clients reject it", name)
		} else {
			e.addf(Warn, Certificate, remedy, "the certificate of %s expires in %s", name, FormatDuration(left))
		}
	}
}

// checkSyncState reports a node that is catching up after data loss, has quarantined records, or fails a
// readiness check.
func (e *examination) checkSyncState(n schema.Node, report schema.RepairState, reached bool) {
	s := report.Sync
	if s.Registered && s.CatchingUp > 0 {
		why := ""
		if s.Cause == "set back" {
			why = " because its disk was emptied or rolled back"
		}
		if s.Rebuild != nil {
			why += " (" + s.Rebuild.Describe() + ")"
		}
		e.addf(Warn, CatchingUp, "keep the other nodes running",
			"%s is catching up%s: it does not count toward read quorums in %s of %s partitions",
			n.Name, why, humanize.Comma(int64(s.CatchingUp)), humanize.Comma(int64(s.Partitions)))
	}
	if report.Quarantined > 0 {
		e.addf(Warn, Quarantine, "starling quarantine", "%s has %s in quarantine, waiting for an operator's decision",
			n.Name, english.Plural(int(report.Quarantined), "record", ""))
	}
	for _, problem := range n.Problems {
		switch check, why, _ := strings.Cut(problem, ": "); check {
		case "storage", "members": // other checks report these problems
		case "reached":
			if reached {
				e.addf(Fail, NotReached, "", "%s is unreachable: %s", n.Name, why)
			}
		default:
			e.reportNotReady(n.Name, why)
		}
	}
}

// reportNotReady adds a general finding for a failed readiness check that no more specific finding covers.
func (e *examination) reportNotReady(name, why string) {
	switch {
	// The node is not ready only because of problems with other members, which are reported separately.
	case e.secretMismatch[name] || e.lacksMajority:
	case e.hasJustStarted(name):
		e.addf(Warn, NoStart, retrySoon, "%s is starting: %s", name, why)
	default:
		e.addf(Fail, NoStart, "check its log", "%s is not ready: %s", name, why)
	}
}

// checkBacklogs reports hinted handoff, anti-entropy or garbage collection that has been stuck for a long
// time although the other nodes are up.
func (e *examination) checkBacklogs(name string, report schema.RepairState) {
	for _, h := range report.Hints {
		to, known := e.findNode(h.Node)
		if age := fromSeconds(h.Oldest); known && to.Alive && h.Count > 0 && age > maxHintAge {
			e.addf(Warn, Hints, "check the log of "+h.Node, "%s has not fetched %s from %s for %s",
				h.Node, english.Plural(int(h.Count), "write", ""), name, FormatDuration(age))
		}
	}
	unreachable := slices.ContainsFunc(e.Nodes, func(n schema.Node) bool { return n.Member && !n.Alive })
	if unreachable {
		return
	}
	age := fromSeconds(report.Unmatched)
	if report.OldestClean != nil {
		age = fromSeconds(*report.OldestClean)
	}
	if age > maxRepairAge {
		e.addf(Warn, ReplicasDiffer, "starling repair",
			"%s has not completed a clean anti-entropy comparison for %s", name, FormatDuration(age))
	}
	if waiting := fromSeconds(report.Reap.Blocked); waiting > maxReapDelay && len(report.Reap.Missing) > 0 {
		e.addf(Warn, DeletesWait, "check its log",
			"tombstone garbage collection on %s has been blocked by %s for %s", name, strings.Join(report.Reap.Missing, ", "),
			FormatDuration(waiting))
	}
}
