// Package collections reads and changes the collections of a key, such as a set or a hash, where that takes several reads or writes.
// In a linearizable bucket, it makes them one step at the key's home. It lies below both the HTTP and the Redis port, and knows
// neither protocol.
//
// A [Store] sends the requests of HTTP clients, and a [Copier] those of copies and restores. A [Runner] serves both at the home.
//
// Invariants:
//   - In a linearizable bucket, a page or a count shows one committed version of its key.
//   - A request that fails at the home stores nothing.
//   - The requests and replies between nodes stay compatible with the previous release.
package collections
