// Package executor runs Redis commands as procedures at the home of their key, which is the replica that
// orders the key's writes.
//
// A [Procedure] is one command or script, or an internal request such as a transaction, a series of pipelined
// commands, or an attempt of a blocking command. The package defines the wire formats of procedures and their
// results, which must stay compatible with the previous release. It also holds the wait queues of blocked clients, and
// [QueueTransfer], which exports and imports lists and streams.
//
// # Invariants
//
//   - Procedures on one key or group run one after the other, and each sees the writes of those before it.
//   - Writes go to a buffer and are committed atomically. A procedure that fails stores nothing. Inside a
//     transaction or script, a single command can fail without failing the procedure.
//   - Pub/sub messages are sent only after the writes of their procedure are committed.
package executor
