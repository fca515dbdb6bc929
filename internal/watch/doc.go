// Package watch tells clients which keys change.
//
// Each node notes when it took in what it holds, in moments of its own disk ([kv.Moment]). A client's [Cursor] has
// a position with each node: all that this node had taken in until then was told. So any node can go on where
// another one stopped, whichever nodes were away meanwhile, without a leader or a log.
//
// An event says what a key is now, as a quorum shows it, and includes what the node that reported the
// change holds. It comes at least once after the last change of the key.
//
// An expiry writes nothing by itself. While a bucket is watched, each replica therefore touches a record when its TTL runs
// out, which reports it like any other change.
//
// A feed follows one bucket for all clients of a node that watch it: each change is read once. A client that is
// behind the feed's log has the nodes scan their records for the missing changes.
package watch
