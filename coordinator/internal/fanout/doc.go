// Package fanout provides what all requests of a coordinator share: the configuration, goroutines and timers,
// concurrent calls to replicas, latency estimates, and monitors that detect an unresponsive home (the replica
// that orders a key's writes). A [Pool] holds all of these.
//
// Invariants:
//   - All background work is registered with the pool. [Pool.Close] cancels it and waits for it.
//   - Latency estimates and monitors decide only which node is tried, and when. Safety never depends on them.
//   - Hedged reads and latency probes stay within 5% of the calls to replicas, plus a fixed burst.
package fanout
