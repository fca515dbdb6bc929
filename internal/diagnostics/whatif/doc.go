// Package whatif estimates how requests would have fared with a different n, r or w: how many reads would
// have missed an acknowledged write, how long requests would have taken, and how many would have failed.
//
// The estimate is based on samples of real requests, not on a latency model. A [Survey] holds the replies of
// all replicas to one read, and a [Write] the times at which they stored one write. A [Ledger] accumulates
// samples as [Counts]. Counts from several nodes can be added, and [Estimate] weights them only afterwards,
// so a node that serves only reads needs no write samples of its own.
package whatif
