package background

import "time"

// A Job is a kind of background work.
type Job struct {
	Name   string // a metric label, so it must not change
	Action string // completes the sentence "the node cannot ..."
	Remedy string
	timing timing
}

// timing says when a job's failures are worth reporting.
type timing struct {
	grace  time.Duration // how long the job must have been failing
	expiry time.Duration // a failure that does not recur within this time is forgotten; 0 means never
}

var (
	// untilSuccess suits work that remains necessary until it succeeds.
	untilSuccess = timing{grace: 5 * time.Second}
	// whileRetried suits work that can become unnecessary, for example because a partition moves away.
	whileRetried = timing{grace: 5 * time.Second, expiry: 3 * time.Minute}
	// withPeers suits work that also fails while another node restarts.
	withPeers = timing{grace: 10 * time.Minute, expiry: 15 * time.Minute}
)

const (
	checkDisk     = "check its disk, and the permissions of its data directory"
	checkAndRetry = "check its disk, and restart it"
	checkPeers    = "check that all members are up and accept writes"
)

// The jobs. Each must also be listed in [Jobs].
var (
	FilePresence   = &Job{"file_presence", "check that its files exist", checkDisk, untilSuccess}
	FileScrub      = &Job{"file_scrub", "verify and maintain its storage files", checkDisk, untilSuccess}
	RecordScrub    = &Job{"record_scrub", "verify its records", checkDisk, untilSuccess}
	ValueRepair    = &Job{"value_repair", "repair a damaged value", "start the other replicas, or write the key again", whileRetried}
	Compaction     = &Job{"compaction", "verify the input of a compaction", checkDisk, untilSuccess}
	FullCompaction = &Job{"full_compaction", "finish a full compaction", "fix the cause, and run starling compact", untilSuccess}
	BlobFiles      = &Job{"blob_files", "create files for large values", checkDisk, whileRetried}
	Dictionary     = &Job{"dictionary", "store a compression dictionary", checkDisk, whileRetried}
	TableIndexes   = &Job{"table_indexes", "keep its table indexes in memory", "raise memory-limit", untilSuccess}
	KeyIndex       = &Job{"key_index", "build its key index", checkDisk, untilSuccess}
	SecondaryIndex = &Job{"secondary_index", "build or remove a secondary index", checkDisk, whileRetried}
	Metadata       = &Job{"metadata", "store or read its cluster state", checkDisk, whileRetried}
	Hints          = &Job{"hints", "store or read hints", checkDisk, whileRetried}
	Quarantine     = &Job{"quarantine", "maintain its quarantine", checkAndRetry, untilSuccess}
	Accept         = &Job{"accept", "accept connections", "raise its limits on open files and memory", whileRetried}
	Secrets        = &Job{"secrets", "reload the cluster secret", "correct its secret file", untilSuccess}
	Certificate    = &Job{"certificate", "renew its TLS certificate", "correct its certificate and key files", untilSuccess}
	RedisMode      = &Job{"redis_mode", "apply its redis-mode", "correct the setting, and restart the node", timing{grace: time.Minute}}
	LogOutput      = &Job{"log_output", "write its log", "check the program or disk that receives its standard error", untilSuccess}
	TraceExport    = &Job{"trace_export", "export traces", "check the collector and the OTEL_ variables", untilSuccess}
	Layouts        = &Job{"layouts", "apply a layout from another node", "check its log and starling cluster", whileRetried}
	Rebalancing    = &Job{"rebalancing", "advance a topology change", checkPeers, timing{grace: time.Minute, expiry: time.Minute}}
	Cleanup        = &Job{"cleanup", "remove records that have moved to other nodes", checkPeers, withPeers}
	Reaping        = &Job{"reaping", "garbage-collect tombstones", checkPeers, timing{grace: withPeers.grace}}
	Migration      = &Job{"migration", "migrate a bucket to its new settings", checkPeers, withPeers}
	TableSync      = &Job{"table_sync", "sync buckets or tokens with a member", checkPeers, withPeers}
)

// Jobs lists all jobs.
var Jobs = []*Job{
	FilePresence, FileScrub, RecordScrub, ValueRepair, Compaction, FullCompaction, BlobFiles, Dictionary, TableIndexes, KeyIndex, Metadata,
	Hints, Quarantine, Accept, Secrets, Certificate, LogOutput, TraceExport, Layouts, Rebalancing, Cleanup, Reaping, Migration, TableSync,
	RedisMode, SecondaryIndex,
}
