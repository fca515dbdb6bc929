// Package backupcmd implements the commands that copy data in bulk: backup and bucket copy.
//
// These commands can run for a long time, during which nodes may fail and the layout may change. A router therefore picks a
// reachable owner for each partition, and retries with the current layout. A backup reads a partition only from the node that
// merged its replicas. Every command can be run again after an interruption.
package backupcmd
