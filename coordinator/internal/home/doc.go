// Package home makes a bucket linearizable. One replica of a key, its home, orders the key's writes. The protocol is
// Paxos with a stable proposer. DESIGN.md describes it, and names the file for each part.
//
// A [Sequencer] plays both roles. As a sender, it finds the home of a key and fails over to the next replica. As a home,
// it locks the key, catches up with a quorum, and commits each change in the log record of the key's group. It also runs
// programs, through a [Turn]. In a bucket without homes, they run under a lease instead.
//
// Invariants:
//  1. Data records hold only committed changes.
//  2. A committed change is on a quorum, either in the log record or in its data records.
//  3. While a request holds a key's lock exclusively, the home's own store holds every committed change of that key, and
//     no other.
//  4. No two versions of a record are equal, and a later step has a higher version, even after the record was
//     garbage-collected.
package home
