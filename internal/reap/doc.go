// Package reap implements tombstone garbage collection ("reaping"). It removes tombstones, expired values and
// dead vector clock entries once every member of the cluster has confirmed that nothing can resurrect the
// data.
//
// A tombstone must outlive every copy of the value that it deleted. Age does not guarantee that: a disk may
// be restored, a message delayed, or a hint kept for a node that was down. So every member keeps a reap
// number for each partition. A message that carries records also carries the sender's reap number from before
// it read them, and a receiver with a higher number rejects the message.
//
// In a round, the partition's [Reaper] asks every [Member] to atomically raise its number and confirm that it
// holds either exactly the given record of a key or nothing. Once all have confirmed, every remaining copy is
// that record or a descendant of it, and older copies are rejected everywhere. The record can then be
// removed.
//
// The decisions are pure functions, separate from the loop that sends requests: [Rules] evaluate a record,
// and a round evaluates the replies. DESIGN.md has the full argument.
package reap
