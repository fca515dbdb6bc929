// Package backupcmd implements the commands that copy data in bulk: backup and bucket copy. Package internal/backup/cluster
// decides which nodes they call. Every command can be run again after an interruption.
package backupcmd
