// Package write coordinates a write: one replica gives the write its dot (its unique version in the key's
// vector clock), and replicates the resulting records.
//
// A leaderless put passes through these files, in this order:
//
//   - request.go validates it ([Writer.Admit]).
//   - routing.go finds the replica that coordinates it ([Writer.Route]), and hedging.go avoids a slow one.
//   - coordinate.go lists the steps at that replica ([Writer.Coordinate]).
//   - preread.go reads other replicas first, if the write depends on them. overwrite.go has the rules for overwrites, and
//     largevalues.go fetches the large values that the read has found.
//   - local.go applies it in one read-modify-write of the local store.
//   - retry.go decides whether it is new, repeats an earlier attempt, or is refused.
//   - assign.go computes the new record. For a mutation, mutator.go does.
//   - replicate.go sends the record to the other replicas while the local commit runs, waits for w of them, and leaves hints.
//
// The files home*.go serve linearizable buckets, and a reader of the leaderless path can skip them. They build a home's
// writes from the same parts. Where a shared part has to behave differently, it calls the request's [ordering].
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
