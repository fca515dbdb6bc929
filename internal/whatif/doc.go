// Package whatif estimates what requests would have got with another n, r or w: how many reads
// would have missed an acknowledged write, how long requests would have taken, and how many would
// have failed.
//
// The estimate rests on samples of real requests, not on a model of delays. A [Survey] holds the
// answers of all owners to one read, and a [Write] the times at which they stored one write. A
// [Ledger] adds samples to [Counts]. Counts of several nodes add up, and [Estimate] weighs them
// only then, so a node that serves nothing but reads needs no writes of its own.
package whatif
