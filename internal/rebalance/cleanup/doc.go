// Package cleanup removes the records that a node still stores, but does not own, after a topology change.
//
// Such records block tombstone garbage collection for their keys, which requires every member to hold either
// the same record or none. A record is removed once every current replica has confirmed that it has exactly
// this record on disk, fetching it from this node if necessary.
//
// This loses no data. Writes acknowledged under older layouts reached the current replicas before those
// layouts were retired, so an unowned record is at most an extra copy. The removal runs in the store's serial
// order, and only if neither the record nor the view has changed since the replicas confirmed. In another
// view the node might own the record again.
//
// A corrupt copy cannot be compared with the replicas' records. Package antientropy repairs its Merkle leaf
// from all nodes that own part of the partition, as it does on a replica, and removes the copy if none of
// them replaces it.
//
// A leaving node cleans up before its topology change may continue. Otherwise it would take along records
// that it owned before an earlier change, which may be the last copies if another replica has lost its disk.
//
// A former replica serves reads and writes like any other node, by contacting the current replicas.
package cleanup
