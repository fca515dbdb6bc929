package doctor

import "go.uber.org/zap"

// Row identifies a row of docs/runbook.md by its anchor. Log messages, alerts and the console link to these
// rows.
type Row string

// RowField is the key of the log field that names a runbook row.
const RowField = "runbook"

// Field returns a log field that refers to r.
func (r Row) Field() zap.Field { return zap.String(RowField, string(r)) }

// The runbook's rows, in its order: most severe first.
const (
	DataLost         Row = "data-lost"
	RequestsRefused  Row = "requests-refused"
	StartUnconfirmed Row = "start-unconfirmed"
	NoStart          Row = "no-start"
	DiskFull         Row = "disk-full"
	DiskFailed       Row = "disk-failed"
	Certificate      Row = "certificate"
	NodeDown         Row = "node-down"
	DiskLost         Row = "disk-lost"
	NotReached       Row = "not-reached"
	OtherSecret      Row = "other-secret"
	OpenFiles        Row = "open-files"
	Memory           Row = "memory"
	DiskSlow         Row = "disk-slow"
	CatchingUp       Row = "catching-up"
	Quarantine       Row = "quarantine"
	Clocks           Row = "clocks"
	Hints            Row = "hints"
	ReplicasDiffer   Row = "replicas-differ"
	DeletesWait      Row = "deletes-wait"
	Backup           Row = "backup"
	Siblings         Row = "siblings"
)

// Rows lists all rows in the order of the runbook.
var Rows = []Row{
	DataLost, RequestsRefused, StartUnconfirmed, NoStart, DiskFull, DiskFailed, Certificate, NodeDown, DiskLost, NotReached, OtherSecret,
	OpenFiles, Memory, DiskSlow, CatchingUp, Quarantine, Clocks, Hints, ReplicasDiffer, DeletesWait, Backup, Siblings,
}
