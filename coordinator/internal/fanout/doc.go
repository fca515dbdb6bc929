// Package fanout provides what all requests of a coordinator share: the configuration, goroutines and timers, concurrent
// calls to replicas, latency estimates, and monitors for slow homes. A [Pool] holds all of it.
//
// Invariants:
//   - All background work is registered with the pool. [Pool.Close] cancels it and waits for it.
//   - Latency estimates and monitors decide only which node is tried, and when. Safety never depends on them.
//   - Hedges and probes stay within 5% of the calls to replicas, plus a fixed burst.
package fanout
