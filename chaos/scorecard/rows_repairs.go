package main

import "fmt"

// repairRows test how real processes repair, upgrade and recover.
var repairRows = []row{
	{
		number:     8,
		scenario:   "convergence after healing",
		promise:    "100,000 divergent keys byte-equal on all replicas within 30 s, without reads",
		short:      promiseTest("Convergence", 20000),
		full:       promiseTest("Convergence", 100000),
		fullFactor: 5,
	},
	{
		number:     14,
		scenario:   "a node that is down for longer than the tombstone lifetime",
		promise:    "none of 100,000 deleted keys reappears",
		short:      promiseTest("AbsentNode", 10000),
		full:       promiseTest("AbsentNode", 100000),
		fullFactor: 10,
	},
	{
		number:     18,
		scenario:   "a flipped bit in each kind of data file; MANIFEST deleted",
		promise:    "1,000 flips: no wrong or falsely absent value served; repaired from peers within 60 s",
		short:      promiseTest("FlippedBits", 10),
		full:       promiseTest("FlippedBits", 1000),
		fullFactor: 100,
	},
	{
		number:   19,
		scenario: "disk corruption in keys that no client reads",
		promise:  "found within one scrub cycle, at a cost of at most 5% of the throughput",
		short:    promiseTest("Scrub", 50000),
	},
	{
		number:     22,
		scenario:   "rolling upgrade and downgrade under load",
		promise:    "20 cycles, no failed write, nothing lost",
		short:      upgradeCommand(2),
		full:       upgradeCommand(20),
		fullFactor: 10,
	},
	{
		number:     23,
		scenario:   "tenfold overload",
		promise:    "goodput at least 90% of the peak; p99 of accepted requests at most 5 times the normal p99; recovered within 2 s",
		short:      promiseTest("Overload", 5),
		full:       promiseTest("Overload", 15),
		fullFactor: 2,
	},
}

func upgradeCommand(cycles int) string {
	return fmt.Sprintf("make -s bin/starling-0.3 && CHAOS_LAST_RELEASE=$PWD/bin/starling-0.3 CHAOS_ROUNDS=%d %s",
		cycles, goTest("./chaos", "TestUpgradeAndBack|TestUpgradeWithRedisClients"))
}
