// Package recovery detects when a node's disk has lost acknowledged data, and tracks the node's progress
// until it is in sync again.
//
// A node cannot tell that its own disk was wiped or restored from an old copy (rolled back), so the other
// members check. Each node keeps two counters on disk. One counts the starts of its process. The other, the
// checkpoint counter, is incremented periodically while the node's records change. Together they form a
// [Position]. The node announces its [History] of positions to every other member, and each member saves the
// latest one. If a member remembers a position that the history lacks, the disk has lost data: see
// [CheckHistory].
//
// These invariants hold:
//
//   - A position is durable on the node's own disk before it is announced.
//   - After a restart, a node stores no records and acknowledges nothing until enough members have saved its
//     new position. The node is then called registered: see [HasStartQuorum].
//   - After a data loss, a node does not count toward read quorums for a partition until it has fetched that
//     partition from the other replicas.
//   - Members permanently reject a data directory that has been replaced by a new one: see [Generation].
//
// The rules are pure functions. The [Tracker] stores their state durably, and the [Announcer] sends the
// announcements. Package quarantine handles the records of a rolled-back disk. DESIGN.md explains the design,
// its costs and its limits.
package recovery
