// Package core assembles the parts of a node that lie between its disk and its sockets: the store, the ring
// layouts, the replica, the coordinator, the protocol between nodes, repair, rebalancing and backups. Package
// node runs one [Core] in a process, and the simulation runs many.
//
// A core starts in two steps. [Open] loads the stored state, and [Core.Connect] attaches the transport and
// starts the background work.
//
// Invariants:
//   - The caller supplies the disk, the network, the system clock and failure detection, through [World],
//     [Discovery] and the transport. All randomness comes from [World.Random], so that a simulation can be
//     replayed from its seed.
//   - A starting node accepts no records until enough members have stored its restart counter. It must also
//     have learned their ring layouts, bucket and access settings, clocks, and progress in tombstone garbage
//     collection.
//   - A node id that has left the cluster is never used again. The node's data directory can rejoin under a
//     new id, but its old records are quarantined.
//   - Metadata and records go through the same commit queue, so every write is committed either before or
//     after a layout change.
//   - A new storage format is not used until every member can read it.
package core
