// Package coordinator executes client requests on the n replicas of a key.
//
// This package validates a request and chooses its path. The work is done in the packages below it, each of
// which imports only those listed before it:
//
//	quorum           which replicas take part, and when their replies are enough
//	message          requests, replies and errors between nodes, and their encodings
//	internal/fanout  goroutines, timers, calls to replicas, and the health of peers
//	internal/read    reads of values and items
//	internal/list    listings of keys
//	internal/write   writes: the dot, the local commit and the replication
//	internal/lease   locks for procedures in buckets without homes
//	internal/home    linearizable buckets, and procedures such as Redis scripts
//
// A [Coordinator] embeds a [home.Sequencer], which embeds a [write.Writer], a [read.Reader] and a
// [fanout.Pool] in turn. Get, Query, Count, Run and Close are methods of those. The types that callers need
// have aliases here.
//
// Every error for a client is a [kv.Error]. The outcome not_applied guarantees that no replica has stored the
// write or ever will.
//
// The coordinator knows the cluster only through the interfaces of package message, so the same code runs
// over sockets and in the simulation. Most tests of all these packages are here, because they share one
// in-memory cluster.
package coordinator
