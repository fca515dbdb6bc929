package main

// faultRows inject faults into clusters of real processes.
var faultRows = []row{
	{
		number:  3,
		trial:   "kill -9 of any node",
		promise: "1,000 kills: no acknowledged write lost, every restart opens",
	},
	{
		number:  4,
		trial:   "kill -9 of all nodes at once",
		promise: "100 rounds, no acknowledged write lost",
	},
	{
		number:  5,
		trial:   "power cut of all nodes",
		promise: "200 cuts on ext4 and xfs, none of a million acknowledged writes lost",
	},
	{
		number:  6,
		trial:   "two-way, one-way, bridge and flapping partitions",
		promise: "nothing lost; after 2 s, 99.9% success for keys with enough owners on the side",
	},
	{
		number:  7,
		trial:   "a partition longer than gossip remembers",
		promise: "rejoined within 5 s of healing, 100 times of 100",
	},
	{
		number:  9,
		trial:   "50 ms delay, 1% loss, duplicates, reordering and flipped bits on peer links",
		promise: "no corrupt value accepted; p99 at most 5 times the injected round trip",
	},
	{
		number:  10,
		trial:   "SIGSTOP for 1 to 60 s",
		promise: "nothing lost at any length",
	},
	{
		number:  11,
		trial:   "clocks off by ten years either way, backward steps",
		promise: "nothing lost, no false dominance",
	},
	{
		number:  12,
		trial:   "restart with an empty disk under the same name",
		promise: "no duplicate dot; fully replicated again, and not counted for r until then",
	},
	{
		number:  13,
		trial:   "an old backup restored under one node",
		promise: "nothing lost and nothing resurrected in 50 runs",
	},
	{
		number:  15,
		trial:   "disk full on one node",
		promise: "no crash; reads go on; writes get 507; writable within 5 s of free space",
	},
	{
		number:  16,
		trial:   "fsync and msync errors",
		promise: "no acknowledgement rests on a failed sync; the node stops writing within 1 s",
	},
	{
		number:  17,
		trial:   "a frozen disk, or one of 1 MB/s",
		promise: "after 3 s, the cluster's p99 is at most twice the baseline",
	},
	{
		number:  20,
		trial:   "memory limit, no file descriptors left, 3% of a processor",
		promise: "not out of memory under twice the load; no false removal in 10 min",
	},
	{
		number:  21,
		trial:   "join, leave and replace under partitions and kills",
		promise: "500 changes, nothing lost, quorums overlap throughout",
	},
	{
		number:  30,
		trial:   "an hour of random faults",
		promise: "no leak, flat memory; clean under the race detector, staticcheck, gosec and govulncheck",
	},
}
