// Package backup defines the backup format and the decisions that need no I/O: which records have changed
// since the last backup, which packs should be rewritten, and in which order records are restored. Package
// repository reads and writes the files.
//
// A record is stored as a line of JSON followed by the bytes of its values. Records are collected in packs,
// which are compressed with zstd. An index lists the pack of every record in a span (a range of partitions),
// and a manifest lists the indexes of one backup. Packs and indexes are named by their SHA-256 and never
// change, so an incremental backup can refer to all files that are still current.
//
// A follower stores the differences between consecutive snapshots as a chain of segments, which begins with a
// backup. A backup and some of its segments form a restore point, which a fold turns into an ordinary backup.
package backup
