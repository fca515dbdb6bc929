// Package readrepair repairs replicas that a read found to be inconsistent.
//
// The read first responds to its client, and then reports the key to a [Repairer]. The Repairer waits briefly
// for writes in flight, and then reads the key from all of its replicas. It asks each stale replica to pull
// the key from the replicas that are up to date. The records do not pass through this node.
//
// Read repair never fails or delays a read. If too many keys are queued, further keys are dropped and left to
// a later read or to anti-entropy. A key is never repaired by two goroutines at once.
package readrepair
