// Package doctor diagnoses a cluster from the reports of its nodes, and suggests a remedy for each problem.
// It performs no I/O: the CLI and the nodes collect the reports and pass them in. Each problem names the row
// of docs/runbook.md that explains it.
package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	"go.uber.org/zap"
)

// Level is the severity of a finding.
type Level uint8

// The severity levels, in ascending order.
const (
	OK   Level = iota
	Warn       // all requests are served, but an operator should act
	Fail       // a node or some requests are failing
)

// String returns the level as it is printed.
func (l Level) String() string { return [...]string{"ok", "WARN", "FAIL"}[l] }

// MarshalText implements [encoding.TextMarshaler].
func (l Level) MarshalText() ([]byte, error) { return []byte(l.String()), nil }

// Finding is one result of a diagnosis.
type Finding struct {
	Level  Level  `json:"level"`
	Text   string `json:"text"`
	Remedy string `json:"remedy,omitempty"`  // action to take or command to run
	Row    Row    `json:"runbook,omitempty"` // the row of docs/runbook.md that explains the problem
	// Command is a shell command that carries out the remedy. Only the checks before an upgrade give one.
	Command string `json:"command,omitempty"`
}

// String returns the finding as one line.
func (f Finding) String() string {
	line := fmt.Sprintf("%-4s  %s", f.Level, f.Text)
	if f.Remedy != "" {
		line += ": " + f.Remedy
	}
	return line
}

// Sort orders findings by severity, most severe first, and then by their order in the runbook.
func Sort(all []Finding) {
	slices.SortStableFunc(all, func(a, b Finding) int {
		return cmp.Or(cmp.Compare(b.Level, a.Level), cmp.Compare(slices.Index(Rows, a.Row), slices.Index(Rows, b.Row)))
	})
}

// FormatDuration formats d in one coarse unit, such as "5 min" or "3 days".
func FormatDuration(d time.Duration) string {
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%d s", int(d.Seconds()))
	case d < time.Hour:
		return fmt.Sprintf("%d min", int(d.Minutes()))
	case d < 48*time.Hour:
		return fmt.Sprintf("%d h", int(d.Hours()))
	default:
		return fmt.Sprintf("%d days", int(d.Hours()/24))
	}
}

// formatMillis formats d in milliseconds, with at most one decimal.
func formatMillis(d time.Duration) string {
	return humanize.FtoaWithDigits(float64(d)/float64(time.Millisecond), 1) + " ms"
}

// fromSeconds converts a number of seconds from a node's report to a Duration.
func fromSeconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

// Row identifies a row of docs/runbook.md by its anchor. Log messages, alerts and the console link to these
// rows.
type Row string

// RowField is the key of the log field that names a runbook row.
const RowField = "runbook"

// Field returns a log field that refers to r.
func (r Row) Field() zap.Field { return zap.String(RowField, string(r)) }

// These constants identify the problems that the troubleshooting table in docs/runbook.md describes. They are
// in the table's order, most severe first.
const (
	DataLost         Row = "data-lost"
	FilesLost        Row = "files-lost"
	RequestsRefused  Row = "requests-refused"
	RequestsFail     Row = "requests-fail"
	StartUnconfirmed Row = "start-unconfirmed"
	NoStart          Row = "no-start"
	DiskFull         Row = "disk-full"
	DiskFailed       Row = "disk-failed"
	Certificate      Row = "certificate"
	NodeDown         Row = "node-down"
	NodeLate         Row = "node-late"
	DiskLost         Row = "disk-lost"
	NotReached       Row = "not-reached"
	OtherSecret      Row = "other-secret"
	OtherDefaultN    Row = "other-default-n"
	SettingsDiffer   Row = "settings-differ"
	SettingIgnored   Row = "setting-ignored"
	ZoneMissing      Row = "zone-missing"
	MixedReleases    Row = "mixed-releases"
	BeforeUpgrade    Row = "before-upgrade"
	OpenFiles        Row = "open-files"
	Memory           Row = "memory"
	SlowRequests     Row = "slow-requests"
	RedisConnections Row = "redis-connections"
	HomeChanges      Row = "home-changes"
	DiskSlow         Row = "disk-slow"
	DiskVolatile     Row = "disk-volatile"
	CatchingUp       Row = "catching-up"
	Quarantine       Row = "quarantine"
	Clocks           Row = "clocks"
	Hints            Row = "hints"
	ReplicasDiffer   Row = "replicas-differ"
	DeletesWait      Row = "deletes-wait"
	JobFails         Row = "job-fails"
	Backup           Row = "backup"
	RestorePoint     Row = "restore-point"
	Standby          Row = "standby"
	Link             Row = "link"
	TokenExpires     Row = "token-expires"
	Siblings         Row = "siblings"
	Quota            Row = "quota"
	UniqueIndex      Row = "unique-index"
)

// Rows lists all rows in the order of the runbook.
var Rows = []Row{
	DataLost, FilesLost,
	RequestsRefused, RequestsFail, StartUnconfirmed, NoStart, DiskFull, DiskFailed, Certificate, NodeDown, NodeLate, DiskLost,
	NotReached, OtherSecret, OtherDefaultN, SettingsDiffer, SettingIgnored, ZoneMissing, MixedReleases, BeforeUpgrade,
	OpenFiles, Memory, SlowRequests, RedisConnections, HomeChanges, DiskSlow, DiskVolatile, CatchingUp, Quarantine,
	Clocks, Hints, ReplicasDiffer, DeletesWait, JobFails, Backup, RestorePoint, Standby, Link, TokenExpires, Siblings, Quota,
	UniqueIndex,
}
