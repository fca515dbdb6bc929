// Package lease lets only one procedure (a script or command) change a key at a time. It serves buckets that
// are not linearizable, where no single replica orders the writes of a key.
//
// A replica grants the lease of a key to one node at a time (see [message.LeaseTable]). A node that has the
// lease from a quorum may run its procedures. Any two quorums share a replica, so the next holder finds the
// changes of the previous one, provided that those were stored in time.
//
// An [Executor] acquires the lease, runs the procedure, and stores its changes with a receipt, by which a retry finds
// the reply.
//
// Invariants:
//
//   - A holder counts the lease time from before its request, and stops relying on the lease well before the
//     replicas let it expire. A write that completes later has an unknown outcome.
//   - A process numbers its leases, so that a late request for an earlier one cannot displace the current one.
//   - A replica that has restarted remembers no leases, and grants none until all earlier ones have expired.
package lease
