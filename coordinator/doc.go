// Package coordinator executes client requests on the n replicas of a key.
//
// This package validates a request and chooses its path. Its subpackages do the work. Each of them imports
// only those listed before it:
//
//   - quorum decides which replicas take part, and when their replies are enough.
//   - message defines and encodes the requests, replies and errors between nodes.
//   - internal/fanout calls replicas, manages goroutines and timers, and tracks the health of peers.
//   - internal/read reads values and collection items.
//   - internal/list lists keys.
//   - internal/write gives a write its version, commits it locally and replicates it.
//   - internal/procedure defines the transaction in which a script runs.
//   - internal/home implements linearizable buckets, and runs Redis scripts and transactions. In such a
//     bucket, one replica orders the writes of each key. It is the key's leader, which the code calls its home.
//
// [New] connects these parts. They share one [fanout.Pool], and each declares an interface for the methods that it
// needs from the others. The types that callers need have aliases here.
//
// Every error for a client is a [kv.Error]. The outcome not_applied guarantees that no replica has stored the
// write or ever will.
//
// The coordinator knows the cluster only through the interfaces of package message, so the same code runs
// over sockets and in the simulation. Most tests of all these packages are here, because they share one
// in-memory cluster.
package coordinator
