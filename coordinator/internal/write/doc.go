// Package write coordinates a write: one replica gives the write its version, and replicates the resulting records.
//
// [Writer.Admit] validates a leaderless write, and [Writer.Route] finds the replica that coordinates it. There [Writer.Coordinate] runs
// five steps:
//
//  1. Check that w replicas are reachable (reachable.go).
//  2. Read other replicas first, if the write depends on them ([preReader], in preread.go).
//  3. Assign the version, inside the local store (queue.go). [assigner] computes the record of a put or delete (assign.go), and
//     [mutator] those of a mutation (mutator.go). retry.go decides whether the write is new.
//  4. Send the records to the other replicas, while the local commit runs (send.go). resend.go handles a failed send.
//  5. Wait for w acknowledgments (acks.go).
//
// The files home*.go serve linearizable buckets, and a reader of the leaderless path can skip them. A [HomeWrite] has its own step 3, and
// shares the others.
//
// The package uses these terms:
//   - A version is one value or tombstone in a record. Its dot identifies it.
//   - An attempt is one sending of a write to a coordinator. Any but the first attempt is a retry.
//   - A try is one pass of an attempt through the local store, which can refuse it until it has read more.
//   - The pre-read is the read in step 2.
//
// Invariants:
//   - Dots are assigned only inside the local store's serial order, and replicas are always sent whole
//     records.
//   - All attempts under one write id count as one write. A forwarded write always has an id.
//   - A retry records its write id even if it removes nothing, because it may have overtaken the first attempt.
//     A first attempt that removes nothing is repeated if another attempt may still run.
//   - The records of one mutation are stored atomically on each replica.
//   - An error has the outcome not_applied only if no attempt can have been stored.
package write
