// Package recovery detects when a node's disk has lost acknowledged data, and tracks the node's progress
// until it is in sync again.
//
// A wiped or rolled-back disk cannot detect its own loss, so other nodes do. A start is one run of a node's
// process. At each start the node announces its [History] of starts, and every other member stores the latest
// [Position] in it. If a member remembers a position that the history lacks, the disk has lost data: see
// [CheckHistory].
//
// These invariants hold:
//
//   - A position is durable on the node's own disk before it is announced.
//   - A node neither stores nor confirms anything until its start is registered, which means that enough
//     other members have stored it: see [HasStartQuorum].
//   - After a data loss, a node does not count toward read quorums for a partition until it has merged that
//     partition from the other replicas.
//   - A data directory that has been replaced never counts again: see [Generation].
//
// The rules are pure functions. The [Tracker] stores their state durably, and the [Announcer] sends the
// announcements. Package quarantine handles the records of a rolled-back disk. DESIGN.md explains the design,
// its costs and its limits.
package recovery
