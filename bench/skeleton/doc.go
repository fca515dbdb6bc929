// Package skeleton is the benchmark's reference point: a leaderless store with all correctness features
// removed. A node accepts HTTP requests, sends frames to the two other nodes, stores values in badger, and
// waits for w=2 or r=2 replicas.
//
// It is built to be as cheap as this architecture allows. Only the goroutine that serves the client waits for
// replicas: frames are handled on the goroutine that reads them, and replies run callbacks. Work is batched,
// with many frames in one socket write and many updates in one transaction.
//
// A value has a timestamp and no version. A read returns the latest value that it sees, and a replica keeps
// the last value to arrive. Nothing is read before a write. There is no repair, hinted handoff, membership,
// timeout or retry, and a node that loses a connection exits. Its results are therefore an upper bound for
// such a cluster on a given machine. Do not use it to store data.
package skeleton
