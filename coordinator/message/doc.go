// Package message defines the requests, replies and errors that coordinators and replicas exchange, their
// encodings, and the interfaces through which a coordinator reaches the cluster. It does no I/O.
//
// Invariants:
//   - An encoding never changes, because nodes of two releases share a cluster during an upgrade. The files
//     in testdata pin the bytes. A new field goes at the end, and is sent only to nodes that can read it or
//     ignore it.
//   - A decoder bounds every length before it allocates.
//   - A request for a key carries a [Fence], which identifies the sender's view of the cluster. A replica
//     with a different view refuses the request and does nothing.
//   - If [NotRun] returns true for an error, the called node has done nothing.
package message
