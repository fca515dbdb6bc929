//go:build e2e

package chaos

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/dustin/go-humanize/english"
	"github.com/redis/go-redis/v9/logging"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

var (
	soakTime  = flag.Duration("soak", 0, "duration of the load in TestSoak, which is skipped without it")
	soakRound = flag.Duration("soak-round", time.Minute, "time from one fault of TestSoak to the next")
)

const (
	// patienceRounds is how long a change may take to reach a watcher or the other cluster.
	patienceRounds = 3
	// maxRepeats limits how often one kind of violation is printed in a round.
	maxRepeats = 3
)

// soak is the state of TestSoak. A run consists of rounds, each with one fault, a recovery and a sample of the resource usage.
// Violations do not end it. The first node of each cluster is never killed, so that leaks accumulate there.
type soak struct {
	t          *testing.T
	east, west *soakSite
	began      time.Time

	ledgers     []*ledger
	queues      []*jobQueue
	finalChecks []func()
	// Within its first hour, a follower folds only when it starts. So one is restarted and has its repository pruned, and
	// the other keeps running to show leaks.
	folding, steady *soakFollower

	isStopping        atomic.Bool
	workers, watchers sync.WaitGroup
	requests          atomic.Int64 // successful ones
	progress          []*progressCounter
	killed            []*clustertest.Node
	exitedCPU         map[*clustertest.Node]time.Duration
	hasMissedGoal     bool

	mu         sync.Mutex
	violations int
	repeats    map[string]int // violations in this round, by format
	failures   map[string]int // failed requests, by error code
}

// TestSoak uses all features together on a constant amount of live data, with TLS and tokens, while nodes are killed and
// partitioned. Nothing acknowledged may be lost, and the resource usage must level off.
func TestSoak(t *testing.T) {
	if *soakTime == 0 {
		t.Skip("this test takes an hour: add -soak 1h -timeout 90m")
	}
	rounds := int(*soakTime / *soakRound)
	if end, ok := t.Deadline(); rounds < 3 || ok && time.Until(end) < *soakTime+5*time.Minute {
		t.Fatal("-soak must cover at least three rounds, and -timeout must be five minutes longer")
	}
	s := startSoak(t)
	watching, stopWatching := context.WithCancel(t.Context())
	defer s.watchers.Wait()
	defer stopWatching()
	defer s.stopWorkers()
	s.startLedgers(watching)
	s.startSessions()
	s.startQueues()
	s.startExpiry()
	s.startQuota()
	s.startOverwrites(s.east, 4, 90*time.Millisecond)  // fills the 128 MiB of level 0 in about five minutes
	s.startOverwrites(s.west, 1, 300*time.Millisecond) // is quiet enough for automatic full compactions

	usage := newUsageLog(s)
	for round := range rounds {
		start := time.Now()
		s.maintainBackups(round)
		pause(t, time.Until(start.Add(*soakRound/6)))
		fault := s.injectFault(round)
		pause(t, *soakRound/3)
		s.healFaults()
		pause(t, max(*soakRound/3, time.Until(s.began.Add(time.Duration(round+1)**soakRound))))
		s.auditRound()
		sample := usage.takeSample()
		t.Logf("%v after %s | %s | %s", time.Since(s.began).Round(time.Second), fault, sample, s.checkProgress())
	}
	s.stopWorkers()
	usage.reportTrends()
	s.reportProgress()
	defer s.reportTotals(rounds)
	for _, check := range s.finalChecks {
		check()
	}
	s.checkRestore(s.folding)
	s.checkRestore(s.steady)
	s.auditRound()
}

func startSoak(t *testing.T) *soak {
	t.Helper()
	s := &soak{t: t, repeats: make(map[string]int), failures: make(map[string]int), exitedCPU: make(map[*clustertest.Node]time.Duration)}
	logs, usual := t.ArtifactDir(), clustertest.Timeout
	clustertest.Timeout = 10 * time.Minute // for the restores
	t.Cleanup(func() {
		if clustertest.Timeout = usual; t.Failed() || s.hasMissedGoal {
			kept := filepath.Join(os.TempDir(), fmt.Sprint("starling-soak-", time.Now().Unix()))
			if err := os.CopyFS(kept, os.DirFS(logs)); err != nil {
				t.Error(err)
			}
			t.Log("the logs and profiles are in", kept)
		}
	})
	logging.Disable() // the Redis client would log every refused connection
	s.east, s.west = s.startSite("east", 5), s.startSite("west", founders)
	s.west.joinBucket(s.east.linkSite)
	s.east.requireTokens()
	s.west.requireTokens()
	s.folding, s.steady = s.newFollower("folding"), s.newFollower("steady")
	s.began = time.Now()
	return s
}

func (s *soak) addViolationf(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.violations++
	if s.repeats[format]++; s.repeats[format] <= maxRepeats {
		s.t.Errorf("broken: %s (at %s)", fmt.Sprintf(format, args...), time.Now().Format("15:04:05.000"))
	}
}

func (s *soak) addMissf(format string, args ...any) {
	s.hasMissedGoal = true
	s.t.Logf("missed: "+format, args...)
}

// awaitSuccess repeats a check until it passes, and records a violation if that takes too long.
func (s *soak) awaitSuccess(subject string, check func() error) {
	for began := time.Now(); ; pause(s.t, time.Second) {
		err := check()
		if err == nil {
			return
		}
		if isOverdue(began) {
			s.addViolationf(subject+": %v", err)
			return
		}
	}
}

func isOverdue(since time.Time) bool { return time.Since(since) > patienceRounds**soakRound }

// startWorker calls step at most once per interval, until the load ends.
func (s *soak) startWorker(interval time.Duration, step func()) {
	s.workers.Go(func() {
		for ticks := time.Tick(interval); !s.isStopping.Load(); <-ticks {
			step()
		}
	})
}

func (s *soak) stopWorkers() {
	s.isStopping.Store(true)
	s.workers.Wait()
}

func (s *soak) listNodes() []*clustertest.Node { return slices.Concat(s.east.nodes, s.west.nodes) }

// injectFault starts the round's fault, and describes it.
func (s *soak) injectFault(round int) string {
	east, west, turn := s.east.nodes, s.west.nodes, round/faultCycle
	s.restartCrashed()
	verb, apply := "cutting off", s.partitionNodes
	var victims []*clustertest.Node
	switch round % faultCycle {
	case 0:
		verb, apply, victims = "killing", s.killNodes, append(victims, east[1+turn%4])
	case 1:
		victims = append(victims, east[turn%5])
	case 2:
		verb, apply, victims = "killing", s.killNodes, append(victims, east[1+(turn+2)%4], west[1+turn%2])
	case 3:
		victims = append(victims, east[(turn+2)%5], east[(turn+4)%5])
	default:
		victims = west
	}
	apply(victims)
	names := make([]string, len(victims))
	for i, n := range victims {
		names[i] = n.Name
	}
	return fmt.Sprintf("%s %s at %s", verb, strings.Join(names, ","), time.Now().Format(time.TimeOnly))
}

func (s *soak) killNodes(nodes []*clustertest.Node) {
	s.killed = nodes
	for _, n := range nodes {
		n.Kill()
	}
}

// partitionNodes separates the given nodes from all others in both clusters. Clients still reach every node.
func (s *soak) partitionNodes(minority []*clustertest.Node) {
	faults := make(map[string]devcontrol.Fault)
	for _, n := range s.listNodes() {
		var fault devcontrol.Fault
		if slices.Contains(minority, n) {
			fault.Side = 1
		}
		faults[n.Peer], faults[n.Gossip] = fault, fault
		fault.DelayMS = linkRoundTripMS
		faults[n.Listen] = fault
	}
	writeFaults(s.east.linkSite, s.west.linkSite, faults)
}

func (s *soak) healFaults() {
	s.partitionNodes(nil)
	for _, n := range s.killed {
		s.restartNode(n)
	}
	s.killed = nil
}

func (s *soak) restartNode(n *clustertest.Node) {
	s.exitedCPU[n] += n.Wait().UserTime() + n.Wait().SystemTime()
	n.Start()
}

func (s *soak) restartCrashed() {
	for _, n := range s.listNodes() {
		if !n.Running() {
			s.addViolationf("%s exited unexpectedly: %v\n%s", n.Name, n.Wait(), n.Log())
			s.restartNode(n)
		}
	}
}

// auditRound runs the checks that no request triggers.
func (s *soak) auditRound() {
	s.restartCrashed()
	s.folding.noteLastPoint()
	s.steady.noteLastPoint()
	for _, l := range s.ledgers {
		l.checkDeletesSeen()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.repeats)
}

// progressCounter counts the checked work of one client. Without it, a client whose requests all fail would pass every check.
type progressCounter struct {
	atomic.Int64 // in this round

	unit    string
	byRound []float64
}

func (s *soak) newProgress(unit string) *progressCounter {
	p := &progressCounter{unit: unit}
	s.progress = append(s.progress, p)
	return p
}

// checkProgress ends the round for all counters, and describes them. A busy machine may cost a client one round, but not two.
func (s *soak) checkProgress() string {
	sums := make(map[string]int)
	for _, p := range s.progress {
		count := p.Swap(0)
		if count == 0 && len(p.byRound) > 0 && p.byRound[len(p.byRound)-1] == 0 {
			s.addViolationf("a client has completed no %s for two rounds", p.unit)
		}
		p.byRound = append(p.byRound, float64(count))
		sums[p.unit] += int(count)
	}
	return formatCounts(sums)
}

func (s *soak) reportProgress() {
	sums := make(map[string]int)
	for _, p := range s.progress {
		for _, count := range p.byRound {
			sums[p.unit] += int(count)
		}
		if rate := findTrend(p.byRound, computeMean); len(p.byRound) >= minTrendSamples && rate.late < rate.early/2 {
			s.addMissf("a client has slowed from %.0f to %.0f %s per round", rate.early, rate.late, p.unit)
		}
	}
	s.t.Log("figure:", formatCounts(sums))
}

func (s *soak) reportTotals(rounds int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.t.Logf("figure: %d faults in %.0f min, %s in %s requests; others failed: %s", rounds, soakTime.Minutes(),
		english.Plural(s.violations, "violation", ""), formatCount(int(s.requests.Load())), formatCounts(s.failures))
}

func formatCounts(counts map[string]int) string {
	parts := make([]string, 0, len(counts))
	for _, unit := range slices.Sorted(maps.Keys(counts)) {
		parts = append(parts, formatCount(counts[unit])+" "+unit)
	}
	return strings.Join(parts, ", ")
}
