// Package write coordinates a write: one replica gives the write its dot (its unique version in the key's
// vector clock), and replicates the resulting records.
//
// [Writer.Route] finds the replica that coordinates a write. There, [Writer.AssignIf] reads other replicas if
// the write depends on them, and applies the write in one read-modify-write of the local store. A
// [Replication] sends the changed records to the other replicas while the local commit runs, and waits for w
// of them.
//
// In a linearizable bucket, package home runs the same steps, and adds its rules through the interface
// [Home].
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
