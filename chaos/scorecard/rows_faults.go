package main

import "fmt"

// smallCluster holds the flags that reduce the cluster size and the load, for short runs whose figures depend
// on neither.
const smallCluster = " --nodes 3 --rate 50 --set partitions=64"

func chaosCommand(row int) string {
	return fmt.Sprintf("go run ./cmd/starling chaos --report chaos-report/%d", row)
}

// faultCommand returns a starling chaos command that injects count faults. The argument faults lists their
// kinds, optionally followed by more flags.
func faultCommand(row, count int, faults string) string {
	return fmt.Sprintf("%s --faults %s --count %d", chaosCommand(row), faults, count)
}

// powerCutCommands returns a command that injects count power cuts on ext4, and then as many on xfs.
func powerCutCommands(count int, load string) string {
	cuts := faultCommand(5, count, "power-cut --hold 100ms --rest 5s") + load
	return cuts + " && " + cuts + " --filesystem xfs"
}

// faultRows inject faults into clusters of real processes.
var faultRows = []row{
	{
		number:     3,
		scenario:   "kill -9 of any node",
		promise:    "1,000 kills: no acknowledged write lost, and every restart succeeds",
		short:      faultCommand(3, 10, "kill --hold 500ms --rest 500ms") + smallCluster,
		full:       faultCommand(3, 1000, "kill --hold 500ms --rest 500ms"),
		fullFactor: 100,
	},
	{
		number:     4,
		scenario:   "kill -9 of all nodes simultaneously",
		promise:    "100 rounds, no acknowledged write lost",
		short:      faultCommand(4, 10, "kill-all --hold 100ms") + smallCluster,
		full:       faultCommand(4, 100, "kill-all --hold 100ms"),
		fullFactor: 10,
	},
	{
		number:     5,
		scenario:   "power cut of all nodes",
		promise:    "200 cuts on ext4 and xfs, none of a million acknowledged writes lost",
		short:      powerCutCommands(2, smallCluster),
		full:       powerCutCommands(100, " --nodes 3 --rate 2000"),
		fullFactor: 50,
	},
	{
		number:     6,
		scenario:   "two-way, one-way, bridge and flapping partitions",
		promise:    "nothing lost; after 2 s, 99.9% success for keys with a quorum of replicas on the same side",
		short:      faultCommand(6, 4, "cut,one-way,bridge,flap --hold 10s"),
		full:       faultCommand(6, 100, "cut,one-way,bridge,flap --hold 10s"),
		fullFactor: 25,
	},
	{
		number:     7,
		scenario:   "a partition that lasts until gossip has forgotten the other side",
		promise:    "the sides reconnect within 5 s of healing, in 100 of 100 runs",
		short:      faultCommand(7, 1, "cut --hold 50s --rate 50"),
		full:       faultCommand(7, 100, "cut --hold 50s --rate 50"),
		fullFactor: 100,
	},
	{
		number:     9,
		scenario:   "50 ms delay, 1% loss, duplicates, reordering and flipped bits on peer links",
		promise:    "no corrupt value accepted; p99 at most 5 times the injected round trip",
		short:      faultCommand(9, 1, "delay+loss+duplicate+corrupt --hold 30s --rate 50"),
		full:       faultCommand(9, 20, "delay+loss+duplicate+corrupt --hold 30s --rate 50"),
		fullFactor: 20,
	},
	{
		number:     10,
		scenario:   "SIGSTOP for 1 to 60 s",
		promise:    "nothing lost, however long the pause",
		short:      faultCommand(10, 3, "pause --hold 1s,8s,30s"),
		full:       faultCommand(10, 50, "pause --hold 1s,3s,8s,30s,60s"),
		fullFactor: 24,
	},
	{
		number:     11,
		scenario:   "clocks off by ten years either way, backward steps",
		promise:    "nothing lost; no write replaces a concurrent one",
		short:      faultCommand(11, 5, "clock --source . --hold 5s") + smallCluster,
		full:       faultCommand(11, 100, "clock --source . --hold 5s"),
		fullFactor: 20,
	},
	{
		number:     12,
		scenario:   "restart with an empty disk under the same name",
		promise:    "no dot (write identifier) is reused; the node gets all its data back, and does not count toward read quorums until then",
		short:      faultCommand(12, 2, "restart-empty --hold 1s") + smallCluster,
		full:       faultCommand(12, 50, "restart-empty --hold 1s"),
		fullFactor: 25,
	},
	{
		number:     13,
		scenario:   "one node rolled back to an old copy of its disk",
		promise:    "nothing lost and nothing resurrected in 50 runs",
		short:      faultCommand(13, 2, "restart-old --hold 25s,12s") + smallCluster,
		full:       faultCommand(13, 50, "restart-old --hold 25s,12s"),
		fullFactor: 25,
	},
	{
		number:     15,
		scenario:   "disk full on one node",
		promise:    "no crash; reads continue; writes get status 507; writes succeed within 5 s after space is freed",
		short:      faultCommand(15, 4, "full-disk --disk-mb 600 --hold 5s") + smallCluster,
		full:       faultCommand(15, 50, "full-disk --disk-mb 600 --hold 5s"),
		fullFactor: 12.5,
	},
	{
		number:     16,
		scenario:   "fsync and msync errors",
		promise:    "no write is acknowledged after its sync failed; the node stops writing within 1 s",
		short:      faultCommand(16, 5, "failing-disk --hold 3s") + smallCluster,
		full:       faultCommand(16, 100, "failing-disk --hold 3s"),
		fullFactor: 20,
	},
	{
		number:     17,
		scenario:   "a frozen disk, or a disk limited to 1 MB/s",
		promise:    "after 3 s, the cluster's p99 is at most twice the baseline",
		short:      faultCommand(17, 2, "frozen-disk,slow-disk --hold 10s --rest 10s --rate 500"),
		full:       faultCommand(17, 40, "frozen-disk,slow-disk --hold 10s --rest 10s --rate 500"),
		fullFactor: 20,
	},
	{
		number:     20,
		scenario:   "memory limit, no file descriptors left, 3% of a CPU",
		promise:    "the node does not run out of memory under twice the load, and is not declared dead within 10 min",
		short:      faultCommand(20, 3, "memory,descriptors,processor --hold 15s") + smallCluster,
		full:       faultCommand(20, 3, "memory,descriptors,processor --hold 10m"),
		fullFactor: 30,
	},
	{
		number:     21,
		scenario:   "join, leave and replace under partitions and kills",
		promise:    "500 changes, nothing lost, quorums overlap throughout",
		short:      faultCommand(21, 4, "layout+kill,layout+cut --hold 3s --rest 500ms") + smallCluster,
		full:       faultCommand(21, 500, "layout+kill,layout+cut --hold 3s --rest 500ms --duration 110m"),
		fullFactor: 125,
	},
	{
		number:   30,
		scenario: "an hour of random faults",
		promise:  "no leaks, stable memory use; clean under the race detector, staticcheck, gosec and govulncheck",
		short:    chaosCommand(30) + " --duration 1m" + smallCluster,
		full: "GOFLAGS=-race " + chaosCommand(30) + " --duration 1h --source . --rate 50 && make check" +
			" && echo 'figure: no finding of staticcheck or gosec' && echo 'skipped: govulncheck, which needs the internet'",
		fullFactor: 60,
	},
}
