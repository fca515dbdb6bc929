// Package home makes a bucket linearizable. One replica of a key, its home, orders the key's writes. The
// protocol is Paxos with a stable proposer. DESIGN.md describes it, and names the file for each part.
//
// Keys that can change together form a group. One record of the group, its log record, commits each atomic
// change, called a step. The group's other records are data records. A term is one period in which a node is
// the home of a partition, and its epoch is the term's number.
//
// A [Sequencer] plays two roles. As a sender, it finds the home of a key and fails over to the next replica.
// As a home, it locks the key, catches up with a quorum, and commits each change in the log record. It also
// runs procedures, such as Redis scripts, through a [Txn]. In a bucket without homes, procedures run under a
// lease instead.
//
// Invariants:
//  1. Data records hold only committed changes.
//  2. A committed change is on a quorum, either in the log record or in its data records.
//  3. While a request holds a key's lock exclusively, the home's own store holds every committed change of
//     that key, and no other.
//  4. No two versions of a record are equal, and a later step has a higher version, even after the record was
//     garbage-collected.
package home
