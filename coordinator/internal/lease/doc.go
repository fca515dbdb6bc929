// Package lease lets one program at a time change a key in a bucket without homes.
//
// A replica grants the lease of a key to one node at a time (see [message.Leases]). A node that has it from a quorum runs
// its programs. Any two quorums share a replica, so the next holder finds what the previous one has stored.
//
// That holds only if the previous holder stores its changes in time. Invariants:
//   - A holder counts from before its request, and stops relying on the lease well before the replicas let it expire.
//     A write that completes later has an unknown outcome.
//   - A replica that has restarted remembers no leases, and grants none until all earlier ones have expired.
package lease
