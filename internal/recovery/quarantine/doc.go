// Package quarantine holds the records of a rolled-back disk until it is known which of them are still valid.
//
// Since the state that the disk was rolled back to, values may have been deleted and their tombstones
// garbage-collected (reaped) on all other nodes. Serving or replicating the old records would resurrect those
// values. But the disk may also hold the only copy of a write. Its records are therefore moved to quarantine,
// where they are neither served nor discarded.
//
// Once the node has merged a partition from all other replicas, it reviews each quarantined record. The
// record is dropped if the replicas already know it, and merged back if no tombstones were collected in the
// meantime. Otherwise it stays until an operator restores or discards it. While any member has a record in
// quarantine, no tombstone of that key is collected.
package quarantine
