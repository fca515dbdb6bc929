package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// row is one row of the scorecard: a guarantee, and the commands that test it.
type row struct {
	number     int
	scenario   string // the fault or the invalid input that the row's test applies
	promise    string
	short      string  // shell command that takes 30 to 60 s; empty if the row has no command
	full       string  // shell command for the full-length test; empty if the short command is already the full test
	fullFactor float64 // amount of work of the full command, as a multiple of the short one
}

// allRows returns all rows, sorted by number.
func allRows() []row {
	all := slices.Concat(simulationRows, faultRows, repairRows, inputRows)
	slices.SortFunc(all, func(a, b row) int { return a.number - b.number })
	return all
}

// selectRows returns the rows that a list such as "3,4,5" or "all" names.
func selectRows(all []row, list string) ([]row, error) {
	switch list {
	case "":
		return nil, nil
	case "all":
		return all, nil
	}
	var chosen []row
	for name := range strings.SplitSeq(list, ",") {
		i := slices.IndexFunc(all, func(r row) bool { return strconv.Itoa(r.number) == strings.TrimSpace(name) })
		if i < 0 {
			return nil, fmt.Errorf("no row %q: use numbers from 1 to %d, separated by commas, or all", name, len(all))
		}
		chosen = append(chosen, all[i])
	}
	return chosen, nil
}

// goTest returns the command that runs the named tests of a package. The names are separated by "|".
func goTest(pkg, names string) string { return goTestMatching(pkg, "^("+names+")$") }

// goTestMatching returns the command that runs the tests of a package whose names match pattern. It sets no timeout,
// because the scorecard has its own.
func goTestMatching(pkg, pattern string) string {
	return fmt.Sprintf("go test -tags e2e %s -v -count=1 -timeout=0 -run '%s'", pkg, pattern)
}

// promiseTest returns the command that runs a test in chaos/promises, with the given value for its -size
// flag.
func promiseTest(name string, size int) string {
	return fmt.Sprintf("%s -size=%d", goTest("./chaos/promises", "Test"+name), size)
}

// simulationRows are the scorecard's tests that run the deterministic simulation, in virtual time.
var simulationRows = []row{
	{
		number:   1,
		scenario: "deterministic simulation of whole clusters",
		promise: "2,000 seeds per run; the same seed gives the same trace; " +
			"a million faults and a hundred million operations in total, counted by kind",
		short:      "TRIALS=all " + goTest("./internal/sim", "TestSim|TestOneSeedOneTrace") + " -sim.seeds=500",
		full:       "TRIALS=all " + goTest("./internal/sim", "TestSim|TestOneSeedOneTrace") + " -sim.for=110m",
		fullFactor: 4800,
	},
	{
		number:   2,
		scenario: "bugs planted to test the checkers",
		promise: "every planted bug and every generated mutant of the merge, quorum and token code is caught; " +
			"no false alarm in 100 clean runs",
		short: "TRIALS=all " + goTest("./internal/sim", "TestNoFalseAlarm") +
			" && go run ./internal/sim/mutants -only='a quorum is one reply short'",
		full: goTest("./internal/sim", "TestNoFalseAlarm") +
			" -sim.clean && go run ./internal/sim/mutants && go run ./internal/sim/mutants -mechanical",
		fullFactor: 300,
	},
}

// smallCluster holds the flags that reduce the cluster size and the load. Short runs use it if their results
// do not depend on either.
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

// faultRows are the scorecard's tests that inject faults into clusters of real processes.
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

// repairRows are the scorecard's tests of how real processes repair, upgrade and recover.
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

// inputRows are the scorecard's tests that send invalid input to servers which they start themselves.
var inputRows = []row{
	{
		number:   24,
		scenario: "slow headers, bodies and readers on 2,000 connections",
		promise:  "resident memory grows by at most 64 MB; p99 of other clients at most doubles",
		short:    promiseTest("SlowClients", 2000),
	},
	{
		number:   25,
		scenario: "malformed and ambiguous HTTP requests",
		promise:  "60 cases, each rejected or disconnected, with no extra response",
		short:    goTest("./node/api", "TestSmuggling"),
	},
	{
		number:     26,
		scenario:   "hostile keys: `..`, `//`, `%2f`, NUL, not UTF-8",
		promise:    "a million keys round-trip: no collision, no other route reached",
		short:      hostileTargets + promiseTest("HostileKeys", 50000),
		full:       hostileTargets + promiseTest("HostileKeys", 1000000),
		fullFactor: 20,
	},
	{
		number:   27,
		scenario: "oversized batches, contexts and compressed input",
		promise:  "memory at most twice the stated limit; 4xx within 50 ms",
		short:    promiseTest("Oversized", 3),
	},
	{
		number:     28,
		scenario:   "wrong secret, foreign certificate, replayed and random frames",
		promise:    "none accepted; 10 million fuzzed inputs for each parser without a panic",
		short:      untrustedInputCommands(200, 2, "-each=2000x"),
		full:       untrustedInputCommands(2000, 100, "-each=60s -goal=10000000"),
		fullFactor: 25,
	},
	{
		number:   29,
		scenario: "every route with every role",
		promise:  "covered by a generated test; admin routes are unreachable on the client port",
		short:    goTest("./node/api", "TestAccess|TestEveryRouteOnEveryPort|TestNoOtherPath"),
	},
}

var hostileTargets = goTestMatching("./node/api", "HostileKeys") + " && "

// untrustedInputCommands returns a command that sends invalid input to the peer and gossip ports, then to the
// Redis commands, and then fuzzes every parser.
func untrustedInputCommands(messages, rounds int, fuzz string) string {
	return fmt.Sprintf("%s && %s && %s -hostile.rounds=%d && go run ./chaos/fuzz %s",
		goTestMatching("./node/transport", "Handshake|Replayed|Middle|Downgrade|Frames"),
		promiseTest("UntrustedPeers", messages), goTest("./node/resp/resptest", "TestHostileArguments"), rounds, fuzz)
}
