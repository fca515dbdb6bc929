// Package read reads a key's value and items (the entries of its collections) from its replicas, and merges
// their replies.
//
// [Reader.Collect] is the quorum read on which the rest builds: [Reader.Get] for values, and [Reader.Query]
// for items, counts and scores. A state machine without I/O decides which replicas to ask, and a collector
// sends the requests and receives the replies.
//
// Invariants:
//   - A result reflects every reply that was counted toward r.
//   - The reply of a replica that may have lost data does not count, and cannot bring back garbage-collected
//     data.
//   - A read of a majority counts a retried increment once, if it can reach the replicas that have applied it.
//   - In a bucket with homes, where one replica orders the writes of a key, a quorum read shows all of an
//     atomic change or nothing of it. If the replies cannot prove that, the read is repeated at the home.
package read
