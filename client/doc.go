// Package client is the Go client for a Starling cluster. It uses the HTTP API.
//
// # Reading and writing
//
// A read returns a causal context along with the value, and a write replaces exactly the values that its
// context covers. Values that were written concurrently are all kept, as siblings.
//
//   - [Client.Update] reads, modifies and writes a value without losing concurrent updates.
//   - [Client.Put] and [Client.Delete] overwrite. Unless they are given a context, they replace or remove
//     all values of the key.
//   - [Client.Get] returns all siblings of a key, and [Client.GetOne] expects a single value.
//   - [Client.List] iterates over the keys of a bucket, and [Client.Watch] follows their changes.
//   - [Client.PutBucket] sets the defaults and limits of a bucket.
//
// # Documents
//
// [Client.Patch] changes some fields of a JSON document, and [Client.Query] finds documents through an [Index].
// [Client.Batch] can change several keys atomically, and [Client.DeletePrefix] deletes all keys with a prefix.
// Every iterator over keys or items has a counterpart that returns one [Page], such as [Client.QueryPage].
//
// # Counters and collections
//
// The value of a key can be used as a counter ([Client.Counter]). Besides its value, a key can hold a set, a
// hash and a sorted set ([Client.Set], [Client.Hash], [Client.ZSet]). Their elements are called items, and
// item names may contain any bytes. Counters and collections merge concurrent changes automatically, so they
// can be changed without reading them first.
//
// Their methods use the replication factor, quorum, timeout, durability and write id of a [Write], and all
// fields of a [Read] except Sloppy, Monotonic and Context.
//
// # Retries and errors
//
// Any node can serve any request, so a [Client] takes several endpoints and fails over to the next when one
// fails. Retries are safe: every write carries a write id, by which the cluster tells a retry from a new
// write. The client also leaves a node that has fallen silent, without waiting for a timeout: see
// [Config.DisableSteering].
//
// A failed request returns an [*Error]. It reports the number of attempts and, for a write, whether the write
// may have been applied. If a node responded, it wraps a [*kv.Error].
//
// # Concurrency
//
// Share one [Client] between goroutines. It sends their small requests over one connection to each node, and a
// slow or canceled request does not delay the others.
//
// # Discovery
//
// It is enough to list a few nodes as endpoints. The client fetches the member list in the background, about
// once a minute while all endpoints work. When an endpoint fails, another member takes its place until it
// recovers, so a program keeps working even if every node that it was given is replaced. The client uses an
// address that a member advertises only after verifying that it leads to that member, which may not be true
// outside a container network. [Config.Discovery] turns discovery off.
//
// # Security
//
// With [Config.Roots] set to the CA certificate that "starling ca" prints, the client uses HTTPS and sends
// requests only to nodes of the cluster.
//
// If the cluster has authentication on, set [Config.Token]. A request without a token that permits it fails
// with the code [kv.CodeNoAccess] or [kv.CodeLacksRole].
//
// # Testing
//
// Package clienttest runs an in-memory node for the tests of programs that use this package.
package client
