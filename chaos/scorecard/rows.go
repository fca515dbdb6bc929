package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/chaos/schedule"
)

// row is one row of the scorecard: a guarantee, and the commands that test it.
type row struct {
	number  int
	promise string
	short   string // shell command that takes about a minute or less
	// full is the shell command for the size that the promise states. It takes at most about an hour on two
	// cores. It is empty if the short command is already the full test.
	full string
	// headline holds regular expressions that select the table's result from the figures that the command
	// reports. Each must match, or the row fails.
	headline []string
	// goals is a regular expression that selects the missed goals which belong to the promise. It is needed if
	// the command also measures the goals of other rows. If it is empty, all goals count.
	goals string
	// quiet is set if the row measures time or memory use, or needs the whole machine. No other row runs beside it.
	quiet bool
}

// Patterns for the headline and the goals of a row.
const (
	positive    = `[1-9][\d,]*` // never zero, so that a run which has checked nothing fails
	firstClause = `(?m)^[^;\n]+`
	faultCount  = `(?m)^` + positive + ` faults?\b`
	lostWrites  = `[\d,]+ of ` + positive + ` acknowledged writes lost`
	withinGoal  = `within \d+ s, \d+ of \d+ times`
	eachAnomaly = `without a token: (` + positive + ` [a-z ]+(, )?){3}`
	noGoals     = `^$`
)

var faultsAndLosses = []string{faultCount, lostWrites}

// allRows returns all rows, sorted by number.
func allRows() []row {
	all := slices.Concat(simulationRows, faultRows, repairRows, inputRows, featureRows)
	slices.SortFunc(all, func(a, b row) int { return a.number - b.number })
	return all
}

// selectRows returns the rows that a list such as "3,4,5" or "all" names, each only once.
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
		if !slices.ContainsFunc(chosen, func(r row) bool { return r.number == all[i].number }) {
			chosen = append(chosen, all[i])
		}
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

// scriptedTest returns the command that runs the named tests of package chaos for a number of rounds.
func scriptedTest(names string, rounds int) string {
	return fmt.Sprintf("CHAOS_ROUNDS=%d %s", rounds, goTest("./chaos", names))
}

// simulationRows are the scorecard's tests that run the deterministic simulation, in virtual time.
var simulationRows = []row{
	{
		number:  1,
		promise: "Two hours of simulation with fresh seeds violate no guarantee, and the same seed gives the same trace.",
		short:   "TRIALS=all " + goTest("./chaos/sim", "TestSim|TestOneSeedOneTrace") + " -sim.seeds=500",
		full: runOnBothCores(
			goTest("./chaos/sim", "TestSim")+" -sim.for=1h -sim.from=$(date +%s)000000",
			"TRIALS=all "+goTest("./chaos/sim", "TestSim|TestOneSeedOneTrace")+" -sim.for=1h -sim.from=$(date +%s)500000"),
		headline: []string{positive + ` seeds, \S+ simulated`, positive + ` seeds gave the same trace`},
		// The simulation also has a goal of a hundred million operations, which would take weeks.
		goals: noGoals,
	},
	{
		number:  2,
		promise: "The checkers catch every planted bug, and raise no false alarm in 100 clean runs.",
		short: "TRIALS=all " + goTest("./chaos/sim", "TestNoFalseAlarm") +
			" && go run ./chaos/sim/mutants -only='a quorum is one reply short'",
		full:     goTest("./chaos/sim", "TestNoFalseAlarm") + " -sim.clean && go run ./chaos/sim/mutants",
		headline: []string{`\d+ of \d+ planted bugs caught`, `no false alarm in \d+ clean runs`},
		quiet:    true, // the search for each bug has a time limit, which a busy machine can reach before the bug is caught
	},
}

// smallCluster holds the flags that reduce the cluster size and the load. Short runs use it if their results
// do not depend on either.
const smallCluster = " --nodes 3 --rate 50 --set partitions=64"

func chaosCommand(row int) string {
	return fmt.Sprintf("go run ./cmd/starling chaos --report chaos-report/%d --port-base ${CHAOS_PORTS:-18700}", row)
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

// raceFaults lists the default faults except for the memory limit, which the race detector would exceed.
func raceFaults() string {
	var names []string
	for _, mix := range schedule.DefaultMixes() {
		if !slices.Contains(mix, schedule.Memory) {
			names = append(names, mix.String())
		}
	}
	return strings.Join(names, ",")
}

// faultRows are the scorecard's tests that inject faults into clusters of real processes.
var faultRows = []row{
	{
		number:   3,
		promise:  "1,000 kills (SIGKILL) of any node lose no acknowledged write, and every restart succeeds.",
		short:    faultCommand(3, 10, "kill --hold 500ms --rest 500ms") + smallCluster,
		full:     faultCommand(3, 1000, "kill --hold 500ms --rest 500ms"),
		headline: faultsAndLosses,
	},
	{
		number:   4,
		promise:  "100 simultaneous kills of all nodes lose no acknowledged write.",
		short:    faultCommand(4, 10, "kill-all --hold 100ms") + smallCluster,
		full:     faultCommand(4, 100, "kill-all --hold 100ms"),
		headline: faultsAndLosses,
	},
	{
		number:   5,
		promise:  "200 power cuts of all nodes, on ext4 and xfs and under heavy load, lose no acknowledged write.",
		short:    powerCutCommands(2, smallCluster),
		full:     powerCutCommands(100, " --nodes 3 --rate 2000"),
		headline: []string{`on (ext4|xfs)|` + lostWrites},
		quiet:    true,
	},
	{
		number: 6,
		promise: "100 two-way, one-way, bridge and flapping partitions lose nothing. After 2 s, 99.9% of requests succeed on the " +
			"side with a quorum.",
		short:    faultCommand(6, 4, "cut,one-way,bridge,flap --hold 10s"),
		full:     faultCommand(6, 100, "cut,one-way,bridge,flap --hold 10s"),
		headline: []string{faultCount, lostWrites, `\S+ of \S+ requests with a quorum.*`},
		quiet:    true,
	},
	{
		number:   7,
		promise:  "After each of 50 partitions that outlast gossip's memory of the other side, the sides reconnect within 5 s.",
		short:    faultCommand(7, 1, "cut --hold 50s --rate 50"),
		full:     faultCommand(7, 50, "cut --hold 50s --rate 50"),
		headline: []string{faultCount, withinGoal},
		quiet:    true,
	},
	{
		number: 9,
		promise: "With 50 ms delay, 1% loss, duplicates, reordering and flipped bits between nodes, no corrupt value is " +
			"accepted, and p99 is at most 5 round trips.",
		short:    faultCommand(9, 1, "delay+loss+duplicate+corrupt --hold 30s --rate 50"),
		full:     faultCommand(9, 20, "delay+loss+duplicate+corrupt --hold 30s --rate 50"),
		headline: []string{lostWrites, `p99 under delay .*`},
		quiet:    true,
	},
	{
		number:   10,
		promise:  "50 pauses (SIGSTOP) of 1 to 60 s lose nothing.",
		short:    faultCommand(10, 3, "pause --hold 1s,8s,30s"),
		full:     faultCommand(10, 50, "pause --hold 1s,3s,8s,30s,60s"),
		headline: faultsAndLosses,
	},
	{
		number:   11,
		promise:  "100 clock faults (ten years off either way, backward steps) lose nothing, and no write replaces a concurrent one.",
		short:    faultCommand(11, 5, "clock --source . --hold 5s") + smallCluster,
		full:     faultCommand(11, 100, "clock --source . --hold 5s"),
		headline: faultsAndLosses,
	},
	{
		number: 12,
		promise: "In 50 restarts with an empty disk, the node reuses no dot, and gets all its data back before it counts toward " +
			"read quorums.",
		short:    faultCommand(12, 2, "restart-empty --hold 1s") + smallCluster,
		full:     faultCommand(12, 50, "restart-empty --hold 1s"),
		headline: faultsAndLosses,
	},
	{
		number:   13,
		promise:  "50 rollbacks of one node to an old copy of its disk lose nothing and resurrect nothing.",
		short:    faultCommand(13, 2, "restart-old --hold 25s,12s") + smallCluster,
		full:     faultCommand(13, 50, "restart-old --hold 25s,12s --rate 50 --set partitions=64"),
		headline: faultsAndLosses,
	},
	{
		number: 15,
		promise: "A node with a full disk keeps serving reads, rejects writes with status 507, and accepts them within 5 s after " +
			"space is freed.",
		short:    faultCommand(15, 4, "full-disk --disk-mb 600 --hold 5s") + smallCluster,
		full:     faultCommand(15, 50, "full-disk --disk-mb 600 --hold 5s"),
		headline: []string{faultCount, lostWrites, withinGoal},
		quiet:    true,
	},
	{
		number:   16,
		promise:  "No write is acknowledged after its fsync or msync failed, and the node stops writing within 1 s.",
		short:    faultCommand(16, 5, "failing-disk --hold 3s") + smallCluster,
		full:     faultCommand(16, 100, "failing-disk --hold 3s"),
		headline: []string{faultCount, lostWrites, withinGoal},
		quiet:    true,
	},
	{
		number: 17,
		promise: "When one disk freezes or slows to 1 MB/s, p99 is at most twice the baseline, also in the first 3 s and for the " +
			"clients of that node.",
		short:    faultCommand(17, 2, "frozen-disk,slow-disk --hold 10s --rest 10s --rate 500"),
		full:     faultCommand(17, 40, "frozen-disk,slow-disk --hold 10s --rest 10s --rate 500"),
		headline: []string{`(frozen|slow)-disk|\S+ times the baseline`},
		quiet:    true,
	},
	{
		number: 20,
		promise: "A node survives a memory limit under twice the load, no free file descriptors, and 3% of a CPU, for 10 min " +
			"each, and keeps its place and its data.",
		short:    faultCommand(20, 3, "memory,descriptors,processor --hold 15s") + smallCluster,
		full:     faultCommand(20, 3, "memory,descriptors,processor --hold 10m"),
		headline: []string{faultCount, `\d+ crashes`, lostWrites, `\S+ of \S+ status checks .* in its place`, `\d+ of 3 starved .*`},
		quiet:    true,
	},
	{
		number:   21,
		promise:  "200 joins, leaves and replacements under partitions and kills lose nothing, and quorums overlap throughout.",
		short:    faultCommand(21, 4, "layout+kill,layout+cut --hold 3s --rest 500ms") + smallCluster,
		full:     faultCommand(21, 200, "layout+kill,layout+cut --hold 3s --rest 500ms --rate 50 --set partitions=64"),
		headline: faultsAndLosses,
	},
	{
		number:   30,
		promise:  "45 minutes of random faults show no leak, no growth in memory and no data race. staticcheck and gosec find nothing.",
		short:    chaosCommand(30) + " --duration 1m" + smallCluster,
		full:     "GOFLAGS=-race " + chaosCommand(30) + " --duration 45m --source . --rate 50 --faults " + raceFaults() + " && make check",
		headline: faultsAndLosses,
		goals:    "growth",
		quiet:    true,
	},
}

// repairRows are the scorecard's tests of how real processes repair, upgrade and recover.
var repairRows = []row{
	{
		number:   8,
		promise:  "100,000 divergent keys become byte-equal on all replicas within 30 s, without reads.",
		short:    promiseTest("Convergence", 20000),
		full:     promiseTest("Convergence", 100000),
		headline: []string{`(?m)^` + positive + ` keys`, `equal on 3 replicas after \S+ s`},
		quiet:    true,
	},
	{
		number:   14,
		promise:  "None of 100,000 deleted keys reappears when a node returns after more than the tombstone lifetime.",
		short:    promiseTest("AbsentNode", 10000),
		full:     promiseTest("AbsentNode", 100000),
		headline: []string{`\d+ of \S+ deletes returned`},
	},
	{
		number: 18,
		promise: "After 300 bit flips in data files and a deleted MANIFEST, no wrong or falsely absent value is served, and " +
			"repair takes at most 60 s.",
		short:    promiseTest("FlippedBits", 10),
		full:     promiseTest("FlippedBits", 300),
		headline: []string{`(?m)^` + positive + ` flips`, `\d+ wrong or falsely absent values`, `slowest repair took \d+ s`},
		quiet:    true,
	},
	{
		number:   19,
		promise:  "Corruption in keys that no client reads is found within one scrub cycle, at a cost of at most 5% of the throughput.",
		short:    promiseTest("Scrub", 50000),
		headline: []string{`\d+ of \d+ corrupt blocks`, `found after \d+ s`, `\S+% of one core`},
		quiet:    true,
	},
	{
		number:   22,
		promise:  "15 rolling upgrades and downgrades under load fail no write and lose nothing.",
		short:    upgradeCommand(2),
		full:     upgradeCommand(15),
		headline: []string{`\d+ cycles`, `\d+ writes acknowledged.*`},
	},
	{
		number: 23,
		promise: "Under tenfold overload, goodput stays at 90% of the peak or more, p99 of accepted requests rises at most 5 " +
			"times, and recovery takes at most 2 s.",
		short:    promiseTest("Overload", 5),
		full:     promiseTest("Overload", 15),
		headline: []string{firstClause},
		quiet:    true,
	},
}

func upgradeCommand(cycles int) string {
	return "make -s bin/starling-0.8 && CHAOS_LAST_RELEASE=$PWD/bin/starling-0.8 " + scriptedTest("TestUpgradeAndBack", cycles)
}

// inputRows are the scorecard's tests that send invalid input to servers which they start themselves.
var inputRows = []row{
	{
		number: 24,
		promise: "2,000 connections with slow headers, bodies or readers add at most 64 MB of memory, and at most double the p99 " +
			"of other clients.",
		short:    promiseTest("SlowClients", 2000),
		headline: []string{`(headers|bodies|readers): \S+ MB`},
		quiet:    true,
	},
	{
		number:   25,
		promise:  "At least 60 malformed or ambiguous HTTP requests are each rejected or disconnected, with no extra response.",
		short:    goTest("./node/api", "TestSmuggling"),
		headline: []string{`\d+ cases`},
	},
	{
		number:   26,
		promise:  "A million hostile keys (`..`, `//`, `%2f`, NUL, not UTF-8) round-trip without a collision, and reach no other route.",
		short:    hostileTargets + promiseTest("HostileKeys", 50000),
		full:     hostileTargets + promiseTest("HostileKeys", 1000000),
		headline: []string{positive + ` hostile keys`, `no collision`},
	},
	{
		number:   27,
		promise:  "Oversized batches, contexts and compressed input use at most twice the stated memory limit, and get a 4xx within 50 ms.",
		short:    promiseTest("Oversized", 3),
		full:     promiseTest("Oversized", 3) + " && " + promiseTest("ManyItems", 1),
		headline: []string{`HTTP|Redis|at most \S+ MB`},
		quiet:    true,
	},
	{
		number:   28,
		promise:  "No wrong secret, foreign certificate, replayed frame or random frame is accepted. Each parser survives 20 s of fuzzing.",
		short:    untrustedInputCommands(200, 2, "-each=2000x"),
		full:     untrustedInputCommands(2000, 100, "-each=20s"),
		headline: []string{positive + ` garbage messages`, `\d+ fuzz targets`, `no failure`},
	},
	{
		number:   29,
		promise:  "A generated test covers every route with every role. Admin routes are unreachable on the client port.",
		short:    goTest("./node/api", "TestAccess|TestEveryRouteOnEveryPort|TestNoOtherPath"),
		headline: []string{`\d+ routes, \d+ kinds of caller, \d+ requests`},
	},
}

var hostileTargets = goTestMatching("./node/api", "HostileKeys") + " && "

// untrustedInputCommands returns a command that sends invalid input to the peer and gossip ports, then to the
// Redis commands, and then fuzzes every parser.
func untrustedInputCommands(messages, rounds int, fuzz string) string {
	return fmt.Sprintf("%s && %s && %s -hostile.rounds=%d && go run ./chaos/fuzz %s",
		goTestMatching("./node/transport", "Handshake|Replayed|Middle|Downgrade|Frames"),
		promiseTest("UntrustedPeers", messages), goTest("./internal/redis/resptest", "TestHostileArguments"), rounds, fuzz)
}

// featureRows are the scorecard's tests of features and operating procedures under faults.
var featureRows = []row{
	{
		number:   31,
		promise:  "The Redis port stays linearizable through 45 minutes of faults of all kinds.",
		short:    faultCommand(31, 5, "kill,kill-all,pause,cut,restart-empty --hold 2s --rest 1s") + smallCluster,
		full:     chaosCommand(31) + " --duration 45m --source . --rate 50 --redis-rate 200",
		headline: []string{faultCount, `\d+ violations? in ` + positive + ` Redis commands`},
		goals:    noGoals,
	},
	{
		number:   32,
		promise:  "Celery and BullMQ each run 50,000 jobs exactly once, while nodes other than their own are killed.",
		short:    promiseTest("JobQueues", 2000),
		full:     promiseTest("JobQueues", 50000),
		headline: []string{firstClause},
		quiet:    true, // on a busy machine, commands time out, and Celery then restarts its workers and repeats their jobs
	},
	{
		number:   33,
		promise:  "During 500 kills, every backup that succeeds without a warning restores each Redis object as it was at one moment.",
		short:    faultCommand(33, 8, "kill --hold 1s --rest 1s") + smallCluster,
		full:     faultCommand(33, 500, "kill --hold 1s --rest 1s --rate 50"),
		headline: []string{faultCount, `\d+ violations? in ` + positive + ` objects from \d+ restored backups?`},
	},
	{
		number:   34,
		promise:  "During 100,000 writes, nine kills and a join, 20 watchers that keep changing nodes miss no key's last change.",
		short:    promiseTest("Watchers", 2000) + " -watchers=4 -partitions=64",
		full:     promiseTest("Watchers", 100000),
		headline: []string{positive + ` changes, ` + positive + ` kills`, `\d+ watchers .* miss none`},
		quiet:    true, // on a busy machine, a watcher may not catch up in the few seconds that it stays at one node
	},
	{
		number:   35,
		promise:  "Replacing all disks in turn, each as soon as `cluster ok-to-stop` allows it, fails no write and loses none in 20 rounds.",
		short:    scriptedTest("TestReplaceAllDisks", 1),
		full:     scriptedTest("TestReplaceAllDisks", 20),
		headline: []string{firstClause},
	},
	{
		number:   36,
		promise:  "Losing one of three zones with its disks, and rebuilding it, fails no write and loses none in 30 rounds.",
		short:    scriptedTest("TestLoseZone", 1),
		full:     scriptedTest("TestLoseZone", 30),
		headline: []string{firstClause},
	},
	{
		number:   37,
		promise:  "Nine nodes in three regions, 250 and 400 ms apart with 1% loss, fail no command and keep their home for ten minutes each.",
		short:    scriptedTest("TestRegions", 1),
		full:     scriptedTest("TestRegions", 20),
		headline: []string{firstClause},
		quiet:    true,
	},
	{
		number:   38,
		promise:  "While one of 12 nodes stays down, three nodes join, and all partitions without it collect the garbage of `replicas_only`.",
		short:    scriptedTest("TestPermanentOutage", 1),
		full:     scriptedTest("TestPermanentOutage", 3),
		headline: []string{firstClause},
	},
	{
		number:   39,
		promise:  "In 20,000 fresh seeds, sessions show none of the three anomalies of replication lag. Without tokens, each occurs.",
		short:    sessionSeedsCommand(300, "0"),
		full:     sessionSeedsCommand(20000, "$(date +%s)000000"),
		headline: []string{`no anomaly in ` + positive + ` seeds`, eachAnomaly},
	},
	{
		number:   40,
		promise:  "Sessions show no anomaly in 20 minutes of kills, network partitions and clock faults. Without tokens, each occurs.",
		short:    faultCommand(40, 4, "cut,bridge --hold 8s --nodes 3") + sessionLoad,
		full:     chaosCommand(40) + " --duration 20m --source . --faults kill,cut,one-way,bridge,clock,kill+clock,cut+clock" + sessionLoad,
		headline: []string{faultCount, `\d+ violations? in ` + positive + ` session reads`, eachAnomaly},
		goals:    noGoals,
	},
	{
		number:   41,
		promise:  "In three zones 80 ms apart, 1,000 sessions make 80% of their reads locally, and no request fails with one node down.",
		short:    promiseTest("SessionsAcrossZones", 200) + " -sessions.for=15s",
		full:     promiseTest("SessionsAcrossZones", 1000),
		headline: []string{firstClause},
		quiet:    true,
	},
	{
		number:   42,
		promise:  "With sessions in use, writes cost at most 10% more CPU time.",
		short:    promiseTest("SessionWriteCost", 300) + " -sessions.for=15s -sessions.keys=10000",
		full:     promiseTest("SessionWriteCost", 1000),
		headline: []string{firstClause},
		quiet:    true,
	},
	{
		number: 43,
		promise: "Sessions, a job queue, TTLs, watchers, a quota, a continuous backup and a link lose nothing in an hour with a kill or " +
			"network partition every minute, and the use of resources levels off.",
		short:    goTest("./chaos", "TestSoak") + " -soak 150s -soak-round 30s",
		full:     goTest("./chaos", "TestSoak") + " -soak 1h",
		headline: []string{faultCount, `\d+ violations? in ` + positive + ` requests`, `\d+ of \d+ measurements level off`},
		quiet:    true,
	},
}

const sessionLoad = " --sessions 12 --rate 20 --redis-rate 0"

// runOnBothCores returns a command that runs two simulations side by side, because each uses only one core. It fails if either does.
func runOnBothCores(first, second string) string {
	return first + " & " + second + "; status=$?; wait $! && test $status = 0"
}

// sessionSeedsCommand returns a command that simulates sessions from the seed first, and then the same load without tokens.
func sessionSeedsCommand(seeds int, first string) string {
	test := goTest("./chaos/sim", "TestSessions")
	half := fmt.Sprintf("%s -sim.seeds=%d -sim.from=", test, seeds/2)
	both := "first=" + first + "; " + runOnBothCores(half+"$first", fmt.Sprintf("%s$((first + %d))", half, seeds/2))
	return fmt.Sprintf("%s && echo 'figure: no anomaly in %d seeds' && %s -sim.seeds=200 -sessions.notoken", both, seeds, test)
}
