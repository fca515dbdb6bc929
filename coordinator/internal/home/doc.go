// Package home makes a bucket linearizable. One replica of a key acts as its leader, and orders the key's
// writes. Identifiers call that replica the key's home. The protocol is Paxos with a stable proposer.
// DESIGN.md describes it, and names the file for each part.
//
//   - A group is a set of keys that can change together atomically. A step is one such change.
//   - A group's log record holds its replicated log. A step is committed there first.
//   - A group's data records hold its values and items. A step is applied to them once it is committed.
//   - A term is one period in which a node is the home of a partition. Its number is the epoch.
//
// A [Sequencer] plays two roles. As a sender, it finds the home of a key and fails over to the next replica.
// As a home, it locks the key, catches up with a quorum, and commits each change. It also runs procedures,
// such as Redis scripts, as the backend of their [procedure.Txn].
//
// Invariants:
//  1. Data records hold only committed changes.
//  2. A committed change is on a quorum, either in the log record or in its data records.
//  3. While a request holds a key's lock exclusively, the home's own store holds every committed change of
//     that key, and no other.
//  4. Each step gives a record a unique version that is higher than all earlier ones, even if the record was
//     garbage-collected in between.
package home
