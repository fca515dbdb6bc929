// Package cleanup removes the records that a node still stores, but no longer owns, after a topology change.
//
// Such records block tombstone garbage collection for their keys, which requires every member to hold either
// the same record or none. A record is removed once every current replica has confirmed that it has exactly
// this record on disk. A replica that lacks the record first fetches it from this node.
//
// This loses no data. Writes that were acknowledged under older ring layouts reached the current replicas
// before those layouts were retired, so an unowned record is at most an extra copy. The removal is serialized
// with all other writes to the store. It is skipped if the record has changed since the replicas confirmed.
// It is also skipped if the ring layouts have changed, because the node might own the record again.
//
// Corrupt records cannot be compared, so package antientropy handles them. It repairs the affected Merkle
// leaf from the partition's replicas. If the repair does not overwrite the corrupt record, antientropy
// deletes the record.
//
// A leaving node must finish its cleanup before the topology change continues. It may still hold records from
// an earlier change, and these may be the last copies if another replica has lost its disk.
//
// A former replica serves reads and writes like any other node, by contacting the current replicas.
package cleanup
