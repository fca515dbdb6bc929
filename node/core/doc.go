// Package core assembles the parts of a node that lie between its disk and its sockets: the store, the cluster's layouts, the replica,
// the coordinator, the protocol between nodes, the repairs, rebalancing and backups. Package node runs one [Core] in a process, and the
// simulation runs many.
//
// A core starts in two steps. [Open] loads the stored state, and [Core.Connect] attaches the transport and starts the background work.
//
// Invariants:
//   - The disk, the network, the system clock and failure detection come from the caller, through [World], [Discovery] and the transport.
//     Random delays and choices come from [World.Random], so that a simulation replays from its seed.
//   - A node accepts no records until enough members have stored the number of its current start, and it has learned their layouts,
//     shared tables, clocks and garbage collection progress.
//   - A node id that has left the cluster never returns. Its data directory continues under a new id, with its records in quarantine.
//   - Metadata is written in the store's serial order, so that each change of the layout lies either before or after each write.
//   - A new storage format is not used until every member can read it.
package core
