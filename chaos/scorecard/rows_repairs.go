package main

import "fmt"

// repairRows test how real processes repair, upgrade and recover.
var repairRows = []row{
	{
		number:  8,
		trial:   "convergence after healing",
		promise: "100,000 divergent keys byte-equal on all replicas within 30 s, without reads",
		short:   promiseTest("Convergence", 20000),
		full:    promiseTest("Convergence", 100000),
		times:   5,
	},
	{
		number:  14,
		trial:   "a node away longer than tombstones live",
		promise: "none of 100,000 deletes returns",
		short:   promiseTest("AbsentNode", 10000),
		full:    promiseTest("AbsentNode", 100000),
		times:   10,
	},
	{
		number:  18,
		trial:   "a flipped bit in each kind of data file; MANIFEST deleted",
		promise: "1,000 flips: no wrong or falsely absent value served; repaired from peers within 60 s",
		short:   promiseTest("FlippedBits", 10),
		full:    promiseTest("FlippedBits", 1000),
		times:   100,
	},
	{
		number:  19,
		trial:   "rot in keys that nobody reads",
		promise: "found within one scrub cycle, at a cost of at most 5% of the throughput",
		short:   promiseTest("Scrub", 50000),
	},
	{
		number:  22,
		trial:   "rolling upgrade and downgrade under load",
		promise: "20 cycles, no failed write, nothing lost",
		short:   upgrades(2),
		full:    upgrades(20),
		times:   10,
	},
	{
		number:  23,
		trial:   "tenfold overload",
		promise: "goodput at least 90% of the peak; p99 of accepted requests at most 5 times the normal; recovered within 2 s",
		short:   promiseTest("Overload", 5),
		full:    promiseTest("Overload", 15),
		times:   2,
	},
}

func upgrades(cycles int) string {
	return fmt.Sprintf("make -s bin/starling-0.3 && CHAOS_LAST_RELEASE=$PWD/bin/starling-0.3 CHAOS_ROUNDS=%d %s",
		cycles, goTest("./chaos", "TestUpgradeAndBack|TestUpgradeWithRedisClients"))
}
