// Package schema defines the JSON documents that a node's HTTP API exchanges with operators and their tools: the state of
// the cluster and of its repairs, buckets, access tokens, backups and the quarantine. The handlers in node/api produce these
// documents. The command line, the doctor and other nodes decode them.
//
// The JSON field names are public and must not change. A cluster may run two releases during an upgrade, so a reader must
// tolerate the absence of a field that an older node does not send. The package performs no I/O.
package schema
