// Package antientropy makes the replicas of a partition identical in the background, without waiting for
// reads. Replicas compare their Merkle trees and transfer the records that differ. The same mechanism lets a
// node catch up after data loss and copy its partitions during rebalancing. The package also scrubs the local
// disk. DESIGN.md describes the protocol and the reasons for it.
//
// An exchange is one comparison with one peer, followed by the repairs that it finds necessary. The
// [Exchanger] of a node starts exchanges, and the [Responder] of the peer serves them. These invariants hold:
//
//   - The Responder never changes a record.
//   - Records move only by being pulled. A node merges the records that it lacks from its peer, and sends the
//     peer a repair request to make it pull in the other direction.
//   - Two nodes compare only if they use the same view of the layouts and the same hash version.
//   - A partition counts as merged from a peer only if every record that the peer had at the start is durable
//     here, and the peer did not restart in between.
//
// A record's n_max is the largest replication factor that it was ever written with. The record is stored on
// the first n_max owners of its partition.
//
// The package reaches the local store and other nodes through the interfaces in interfaces.go. Package node
// implements them and runs the Exchanger.
package antientropy
