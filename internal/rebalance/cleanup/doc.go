// Package cleanup has a member give up what it owns no more.
//
// After a change of the layout a node holds records of which others have become the
// owners. As long as it does, no delete of their keys can be reaped: all members must
// hold exactly the same, or nothing. A record goes once every present owner has said
// that it holds this very record, or has fetched it from here, and has it on its disk.
//
// Nothing can be missed then. What was acknowledged under the layouts before had come
// to the present owners before these layouts retired, so that a record is at most a
// copy too many. It is removed in the serial order of the store, if it is still the one
// that the owners have, and if the node still goes by the view under which they were
// asked: under another one it may own the record again.
//
// A copy that the disk has damaged cannot be compared with what the owners have. Its leaf
// is repaired as that of an owner is, from all nodes that own some of the partition, and
// what none of them puts in place of the copy is removed: see package antientropy.
//
// A node that leaves does so before the change that it waits for goes on: what it owned
// before an earlier one would go with it, and may be the last copy where another owner has
// lost its disk.
//
// Reads and writes through a former owner work as through any other node: it asks the
// present owners.
package cleanup
