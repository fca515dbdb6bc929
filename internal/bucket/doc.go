// Package bucket holds the table of bucket properties. Every node keeps a copy, and there is no leader: the
// table is a CRDT, so nodes that have exchanged their tables agree, regardless of where and in which order
// changes were made.
//
// # Concurrent changes
//
// If two changes to a bucket are concurrent, the later hybrid timestamp wins, and the node ID breaks
// ties. There are three exceptions:
//
//   - The first creation decides the conflict policy, because the bucket may already hold keys. A concurrent
//     creation on another node gets the same policy. A later switch to [LWW] survives any concurrent change.
//   - Creating a deleted bucket again starts a new generation. From then on, changes to an earlier
//     generation, made by nodes that missed the delete, are ignored. A deleted bucket stays in the table as a
//     tombstone, to keep its generation number.
//   - [Factors] remember every replication factor with which values may have been written, until all nodes
//     have migrated all values to one factor. They carry over between generations, because the keys may too.
package bucket
