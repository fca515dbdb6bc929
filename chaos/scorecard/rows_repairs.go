package main

// repairRows test how real processes repair, upgrade and recover.
var repairRows = []row{
	{
		number:  8,
		trial:   "convergence after healing",
		promise: "100,000 divergent keys byte-equal on all replicas within 30 s, without reads",
	},
	{
		number:  14,
		trial:   "a node away longer than tombstones live",
		promise: "none of 100,000 deletes returns",
	},
	{
		number:  18,
		trial:   "a flipped bit in each kind of data file; MANIFEST deleted",
		promise: "1,000 flips: no wrong or falsely absent value served; repaired from peers within 60 s",
	},
	{
		number:  19,
		trial:   "rot in keys that nobody reads",
		promise: "found within one scrub cycle, at a cost of at most 5% of the throughput",
	},
	{
		number:  22,
		trial:   "rolling upgrade and downgrade under load",
		promise: "20 cycles, no failed write, nothing lost",
	},
	{
		number:  23,
		trial:   "tenfold overload",
		promise: "goodput at least 90% of the peak; p99 of accepted requests at most 5 times the normal; recovered within 2 s",
	},
}
