// Package merkle implements Merkle trees over the records of a partition, and finds where two trees differ.
//
// Every tree has the same shape: a root, [Fanout] inner nodes and [Leaves] leaves. A leaf holds the number of
// its records and the XOR of their digests. Changing a record is therefore a constant-time update of one
// leaf, and updates commute. Only the leaves are stored. The hashes above them are computed on demand, which
// takes about a microsecond for a whole tree.
//
// Comparing replicas top-down with hash trees is due to Merkle (1987), and its use in key-value stores to
// Dynamo (DeCandia et al., 2007, section 4.7). Hashing a set with XOR is due to Bellare and Micciancio
// (1997). Their warning applies here: a chosen element can cancel others, so clients must not be able to
// choose the digests.
package merkle
