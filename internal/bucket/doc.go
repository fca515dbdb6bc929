// Package bucket holds the table of bucket properties. Every node keeps a copy, and there is no leader: the
// table is a CRDT, so nodes that have exchanged their tables agree, regardless of where and in which order
// changes were made.
//
// # Concurrent changes
//
// If two changes to a bucket are concurrent, the later hybrid timestamp wins, and the node ID breaks ties.
// There are three exceptions:
//
//   - If two nodes create a bucket concurrently, the earlier creation sets the conflict policy, because keys
//     may already have been written under that policy. A switch to [LWW] wins over any concurrent change.
//   - Creating a deleted bucket again starts a new generation. From then on, changes to an earlier
//     generation, made by nodes that missed the delete, are ignored. A deleted bucket stays in the table as a
//     tombstone, to keep its generation number.
//   - If two nodes set different replication factors, values may have been written with either. The table
//     keeps both in [Factors] until all nodes have migrated their values to one factor. Deleting a bucket
//     does not delete its keys, so a new generation inherits the Factors.
//
// A bucket's links to other clusters merge apart from all that: see [Link]. The ID of a removed link stays as a tombstone. The same
// holds for its secondary indexes.
package bucket
