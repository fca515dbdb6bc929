package main

import "fmt"

// light shrinks the cluster and the load of a short run whose figure depends on neither.
const light = " --nodes 3 --rate 50 --set partitions=64"

func command(row int) string {
	return fmt.Sprintf("go run ./cmd/starling chaos --report chaos-report/%d", row)
}

// harness returns the command that injects so many faults. Further flags may follow their kinds.
func harness(row, count int, faults string) string {
	return fmt.Sprintf("%s --faults %s --count %d", command(row), faults, count)
}

// powerCuts returns the commands for so many cuts on each file system.
func powerCuts(count int, load string) string {
	cuts := harness(5, count, "power-cut --hold 100ms --rest 5s") + load
	return cuts + " && " + cuts + " --filesystem xfs"
}

// faultRows inject faults into clusters of real processes.
var faultRows = []row{
	{
		number:  3,
		trial:   "kill -9 of any node",
		promise: "1,000 kills: no acknowledged write lost, every restart opens",
		short:   harness(3, 10, "kill --hold 500ms --rest 500ms") + light,
		full:    harness(3, 1000, "kill --hold 500ms --rest 500ms"),
		times:   100,
	},
	{
		number:  4,
		trial:   "kill -9 of all nodes at once",
		promise: "100 rounds, no acknowledged write lost",
		short:   harness(4, 10, "kill-all --hold 100ms") + light,
		full:    harness(4, 100, "kill-all --hold 100ms"),
		times:   10,
	},
	{
		number:  5,
		trial:   "power cut of all nodes",
		promise: "200 cuts on ext4 and xfs, none of a million acknowledged writes lost",
		short:   powerCuts(2, light),
		full:    powerCuts(100, " --nodes 3 --rate 2000"),
		times:   50,
	},
	{
		number:  6,
		trial:   "two-way, one-way, bridge and flapping partitions",
		promise: "nothing lost; after 2 s, 99.9% success for keys with enough owners on the side",
		short:   harness(6, 4, "cut,one-way,bridge,flap --hold 10s"),
		full:    harness(6, 100, "cut,one-way,bridge,flap --hold 10s"),
		times:   25,
	},
	{
		number:  7,
		trial:   "a partition longer than gossip remembers",
		promise: "rejoined within 5 s of healing, 100 times of 100",
		short:   harness(7, 1, "cut --hold 50s --rate 50"),
		full:    harness(7, 100, "cut --hold 50s --rate 50"),
		times:   100,
	},
	{
		number:  9,
		trial:   "50 ms delay, 1% loss, duplicates, reordering and flipped bits on peer links",
		promise: "no corrupt value accepted; p99 at most 5 times the injected round trip",
		short:   harness(9, 1, "delay+loss+duplicate+corrupt --hold 30s --rate 50"),
		full:    harness(9, 20, "delay+loss+duplicate+corrupt --hold 30s --rate 50"),
		times:   20,
	},
	{
		number:  10,
		trial:   "SIGSTOP for 1 to 60 s",
		promise: "nothing lost at any length",
		short:   harness(10, 3, "pause --hold 1s,8s,30s"),
		full:    harness(10, 50, "pause --hold 1s,3s,8s,30s,60s"),
		times:   24,
	},
	{
		number:  11,
		trial:   "clocks off by ten years either way, backward steps",
		promise: "nothing lost, no false dominance",
		short:   harness(11, 5, "clock --source . --hold 5s") + light,
		full:    harness(11, 100, "clock --source . --hold 5s"),
		times:   20,
	},
	{
		number:  12,
		trial:   "restart with an empty disk under the same name",
		promise: "no duplicate dot; fully replicated again, and not counted for r until then",
		short:   harness(12, 2, "restart-empty --hold 1s") + light,
		full:    harness(12, 50, "restart-empty --hold 1s"),
		times:   25,
	},
	{
		number:  13,
		trial:   "an old backup restored under one node",
		promise: "nothing lost and nothing resurrected in 50 runs",
		short:   harness(13, 2, "restart-old --hold 25s,12s") + light,
		full:    harness(13, 50, "restart-old --hold 25s,12s"),
		times:   25,
	},
	{
		number:  15,
		trial:   "disk full on one node",
		promise: "no crash; reads go on; writes get 507; writable within 5 s of free space",
		short:   harness(15, 4, "full-disk --disk-mb 600 --hold 5s") + light,
		full:    harness(15, 50, "full-disk --disk-mb 600 --hold 5s"),
		times:   12.5,
	},
	{
		number:  16,
		trial:   "fsync and msync errors",
		promise: "no acknowledgement rests on a failed sync; the node stops writing within 1 s",
		short:   harness(16, 5, "failing-disk --hold 3s") + light,
		full:    harness(16, 100, "failing-disk --hold 3s"),
		times:   20,
	},
	{
		number:  17,
		trial:   "a frozen disk, or one of 1 MB/s",
		promise: "after 3 s, the cluster's p99 is at most twice the baseline",
		short:   harness(17, 2, "frozen-disk,slow-disk --hold 10s --rest 10s --rate 500"),
		full:    harness(17, 40, "frozen-disk,slow-disk --hold 10s --rest 10s --rate 500"),
		times:   20,
	},
	{
		number:  20,
		trial:   "memory limit, no file descriptors left, 3% of a processor",
		promise: "not out of memory under twice the load; no false removal in 10 min",
		short:   harness(20, 3, "memory,descriptors,processor --hold 15s") + light,
		full:    harness(20, 3, "memory,descriptors,processor --hold 10m"),
		times:   30,
	},
	{
		number:  21,
		trial:   "join, leave and replace under partitions and kills",
		promise: "500 changes, nothing lost, quorums overlap throughout",
		short:   harness(21, 4, "layout+kill,layout+cut --hold 3s --rest 500ms") + light,
		full:    harness(21, 500, "layout+kill,layout+cut --hold 3s --rest 500ms --duration 110m"),
		times:   125,
	},
	{
		number:  30,
		trial:   "an hour of random faults",
		promise: "no leak, flat memory; clean under the race detector, staticcheck, gosec and govulncheck",
		short:   command(30) + " --duration 1m" + light,
		full: "GOFLAGS=-race " + command(30) + " --duration 1h --source . --rate 50 && make check" +
			" && echo 'figure: no finding of staticcheck or gosec' && echo 'skipped: govulncheck, which needs the internet'",
		times: 60,
	},
}
