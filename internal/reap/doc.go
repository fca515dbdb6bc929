// Package reap implements tombstone garbage collection ("reaping"). It removes tombstones, expired values and
// dead vector clock entries once every member that may hold a copy has confirmed that nothing can resurrect
// the data. Package pledge determines which members cannot hold one.
//
// A tombstone must outlive every copy of the value that it deleted. Age does not guarantee that: a disk may
// be restored, a message delayed, or a hint kept for a node that was down. Garbage collection therefore runs
// in numbered rounds, and every member stores the number of each partition's latest round (the reap number).
// A node notes that number before it reads records, and sends the number with the records. A receiver that
// knows of a later round rejects them.
//
// In a round, the partition's [Reaper] proposes records for removal. Every [Member] must confirm that it
// holds either exactly the proposed version or no copy, and must store the round's number in the same
// transaction. Once all have confirmed, no member holds an older version or will accept one. The records can
// then be removed.
//
// The decisions are pure functions, separate from the loop that sends requests: [Rules] evaluate a record,
// and a round evaluates the replies. DESIGN.md has the full argument.
package reap
