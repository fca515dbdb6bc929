// Package storage stores the data of one node: records, hints, large values and metadata.
//
// A [Store] runs on an [engine.Engine], an ordered map of byte strings with atomic commits. All writes pass
// through one goroutine, the commit goroutine, which applies them in order and batches them into rounds. A
// round needs few transactions and at most one final sync. Reads do not pass through that goroutine.
//
// The store maintains these invariants:
//
//   - A [Step] is atomic and sees the changes of all earlier steps, so a read-modify-write needs no lock.
//   - When a step with Sync succeeds, everything that it read or wrote is on disk.
//   - No crash leaves a record that refers to a missing large value.
//   - The Merkle trees and the key index are updated in the same transaction as the records that they
//     describe.
//   - A complete secondary index has an entry for every indexed value of every local record. It may also have stale ones.
//   - An entry that fails its checksum is reported as [ErrCorrupt], never as absent.
//   - After a commit or sync fails with an unknown outcome, the store rejects all writes until it is
//     reopened.
//
// The comments use a few terms:
//
//   - A slot is the location of a record: a partition, a key and a target node. A local record has target 0
//     and belongs to this node as a replica. A hint record is held for the target node, which could not be
//     reached.
//   - An item is an element of a collection, such as a set member. Each item is a record of its own, stored
//     near the main record of its key.
//   - A leaf is one of the 256 hash ranges of a partition's Merkle tree.
//   - The n_max of a record is the largest replication factor with which it has been written.
//
// DESIGN.md describes the disk format and the reasons for the design.
package storage
