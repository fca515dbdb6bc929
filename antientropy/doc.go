// Package antientropy makes the replicas of a partition identical in the background, without waiting for
// reads. Replicas compare their Merkle trees and transfer the records that differ. A node uses the same
// mechanism to catch up after data loss, and to copy its partitions during rebalancing. The package also
// scrubs the local disk. DESIGN.md describes the protocol and the reasons for it.
//
// An exchange is one comparison with one peer, followed by the necessary repairs. A node's [Exchanger] starts
// exchanges, and the peer's [Responder] serves them. These invariants hold:
//
//   - The Responder never changes a record.
//   - Records are pulled, never pushed. If the peer lacks records, the node asks the peer to pull them.
//   - Two nodes compare only if they know the same ring layouts and use the same hash version.
//   - A node has finished copying a partition only when it has durably stored every record that the peer had
//     at the start. If the peer restarts during the copy, the copy does not count.
//
// A record's n_max is the largest replication factor that it was ever written with. The record is stored on
// the first n_max owners of its partition.
//
// The package reaches the local store and other nodes through the interfaces in interfaces.go. Package node
// implements them and runs the Exchanger.
package antientropy
