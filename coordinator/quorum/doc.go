// Package quorum decides which replicas take part in a request, and when their replies are enough.
//
// A [Count] is the r or w of a request. A [Plan] lists the replicas of one key under one view. A [Tally] counts their
// replies. The package does no I/O and has no clock.
//
// Invariants:
//   - A count must be reached in every active layout, and for every n that the bucket's keys may have been written with.
//     So a read and a write with r + w > n share a replica even during a topology change.
//   - A node counts at most once in a group of replicas, and a fallback node counts for at most one replica.
package quorum
