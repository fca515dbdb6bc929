// Package client speaks to a Starling cluster over HTTP.
//
// Any node takes any request, so that a [Client] is given several endpoints and
// moves to the next when one fails. What is repeated is safe to repeat: every
// write carries a write id, under which the cluster knows a second attempt from
// a second write.
//
// A few nodes are enough to name. The client asks them in the background who the
// others are, at most once a minute while all is well, and where an address that
// it was given fails, another node takes its place until it is back. So a program
// outlives the replacement of every node that it was told of. The addresses are
// those that nodes advertise: where they lead nowhere, or to somebody else, as
// they may outside of a container network, they are not used. [Config.Discovery]
// turns this off.
//
// With [Config.Roots], which starling ca prints, the client speaks HTTPS and sends
// nothing to who is no node of the cluster.
//
// A closed cluster wants an access token: see [Config.Token]. Without one that allows a
// request, its error has the code [kv.CodeNoAccess] or [kv.CodeLacksRole].
//
// A read returns a causal context, and a write replaces exactly the values that its
// context covers. Values that were written concurrently are kept as siblings. Use
// [Client.Update] to read, modify and write a value without losing concurrent updates.
// [Client.Put] and [Client.Delete] overwrite: unless they are given a context, they read a
// fresh one and replace whatever the key holds. [Client.GetOne] is for
// keys of which a program expects one value. [Client.List] goes over the keys of a bucket,
// and [Client.PutBucket] gives it defaults and limits of its own.
//
// Counters, sets, hashes and sorted sets merge by themselves, and are changed without
// reading: see [Client.Counter], [Client.Set], [Client.Hash] and [Client.ZSet].
//
// An error is an [*Error]. It wraps a [*kv.Error] when a node answered, says how
// often the request was tried, and for a write whether it may have happened.
//
// Package clienttest runs a node in memory, for tests of programs.
package client
