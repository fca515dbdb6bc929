// Package cluster is the client side of the backup protocol. It reads snapshots and changes from a running cluster, decides
// whether they are complete, and sends the records of a restore to their replicas.
//
// These jobs can run for a long time, during which nodes may fail and the layout may change. A router therefore picks a
// reachable owner for each partition, and retries with the current layout. A backup reads a partition only from the node that
// merged its replicas.
//
// All calls go through a [Network]. The command line supplies HTTP, and the simulation its own network.
package cluster
