// Package watch notifies clients when keys change.
//
// Each node numbers the changes to its own store with a sequence number ([kv.Moment]). A client's [Cursor]
// holds one sequence number per node, and the client has been notified of all that node's changes up to that
// number. A watch can therefore resume on any node, whichever nodes were down in between, without a leader or
// a shared log.
//
// An event carries the current state of a key as read from a quorum, and is at least as new as the record on
// the node that reported the change. At least one event is delivered after the last change of a key.
//
// An expiry writes nothing by itself. While a bucket is watched, each replica therefore touches a record when
// its TTL runs out, which reports it like any other change. In other buckets, the garbage collection of an expired
// record makes the watchers that resume start over.
//
// On each node, one feed per bucket serves all watching clients, so that each change is read only once. If a
// client falls behind the feed's log, the nodes scan their records for the missing changes. A change wakes only
// the clients whose prefix it matches.
package watch
