package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/chaos/schedule"
	"github.com/starling-kv/starling/internal/base/deadline"
)

// Setup holds the dependencies that the command line provides to a run.
type Setup struct {
	Args     []string  // command-line arguments, used to print how to repeat the run
	Progress io.Writer // receives a line of text for each fault
	// Request sends an HTTP request without a body to a node. It returns the response body, or an error if
	// the request did not succeed.
	Request func(ctx context.Context, method, url string) (io.ReadCloser, error)

	// Program is the path of the starling binary that the nodes run, and Dir is the directory for their data.
	// Env is their environment.
	Program, Dir string
	Env          []string
	// IsolationErr explains why this process does not have its own network and mount namespaces. It is nil if
	// it has them.
	IsolationErr error
	// Staging describes an existing cluster to test. If it is nil, the run starts its own cluster.
	Staging *Staging
}

// tester holds the state of one run: the cluster, the workloads, and the faults injected so far.
type tester struct {
	*Options
	Setup

	startTime time.Time
	hosts     []*host       // all hosts, including the spare ones without a node
	local     *localCluster // nil if the run tests an existing (staging) cluster
	httpLoad  *workload
	redisLoad *redisWorkload // nil if the run tests an existing (staging) cluster, or if --redis-rate is 0
	sessions  sessionWorkload
	faults    []*faultRecord
	usage     []resourceUsage
	skipped   []string
	paused    atomic.Bool // set while the load is paused to speed up a recovery
	pauses    int

	mu           sync.Mutex
	nodeVerdict  history.Verdict // records crashes, failed recoveries, and writes acknowledged without a sync
	measurements map[goalMetric][]float64
}

// faultRecord describes one injected fault: the affected nodes and its timing.
type faultRecord struct {
	mix     schedule.Mix
	members []*host
	victims []*host
	notes   []string
	// partition is the network partition that the fault causes, or nil.
	partition *schedule.Partition
	// owners[p] lists the replicas of ring partition p, as indexes into members. It is set only for faults
	// that need it.
	owners [][]int

	// When each phase began, measured from the start of the run. restStart is the start of the fault-free
	// period before the fault. The fault is in full effect from injectEnd to healStart.
	restStart, injectStart, injectEnd, healStart, recoveredAt time.Duration
}

func (e *faultRecord) notef(format string, args ...any) {
	e.notes = append(e.notes, fmt.Sprintf(format, args...))
}

// activeFault holds the callbacks of a fault that has been injected and not healed yet.
type activeFault struct {
	// during, if not nil, runs while the fault lasts. Its context is canceled when the fault is about to be
	// healed.
	during func(ctx context.Context)
	// heal undoes the fault. It is also called after an interrupt, with a canceled context, and must not
	// block then.
	heal func(ctx context.Context) error
}

// Run runs a cluster under load and faults, checks the results, and writes the report. It returns an error
// only if the harness itself has failed; violated guarantees are listed in the report.
func Run(ctx context.Context, o Options, s Setup) (_ *Report, err error) {
	o.Seed = cmp.Or(o.Seed, 1+rand.Uint64N(1e9))
	t := &tester{
		Options: &o, Setup: s, measurements: make(map[goalMetric][]float64),
		nodeVerdict: history.Verdict{Checker: "nodes recover", Unit: "faults"},
	}
	mixes, err := t.availableFaults()
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(o.Report, 0o750); err != nil {
		return nil, fmt.Errorf("--report: %w", err)
	}
	t.logf("%s", commandLine(s.Args, o.Seed))
	defer func() { err = errors.Join(err, t.close(ctx)) }()
	if err := t.open(ctx, mixes); err != nil {
		return nil, err
	}
	stop, stopSessions := t.startLoad(ctx), t.sessions.start(ctx, t)
	err = t.injectAll(ctx, schedule.Schedule{Seed: o.Seed, Mixes: mixes, Holds: o.Hold})
	stopSessions()
	stop()
	var verdicts checkResults
	if err == nil {
		t.logf("checking")
		verdicts = t.runCheckers(ctx)
	}
	if ctx.Err() != nil {
		return nil, errors.New("interrupted: nothing was checked")
	}
	if err != nil {
		return nil, fmt.Errorf("%w; the logs of the nodes are in %s", err, o.Report)
	}
	report := t.buildReport(verdicts)
	return report, report.writeFiles()
}

// open starts a local cluster or connects to the staging cluster, and prepares the workloads.
func (t *tester) open(ctx context.Context, mixes []schedule.Mix) (err error) {
	if t.Staging != nil {
		err = t.discoverStaging(ctx)
	} else {
		err = t.startLocalCluster(ctx, slices.Concat(mixes...))
	}
	if err == nil {
		err = t.awaitHealthy(ctx)
	}
	if err != nil {
		return fmt.Errorf("prepare the cluster: %w", err)
	}
	t.startTime = time.Now()
	if t.httpLoad, err = t.newWorkload(ctx); err != nil || t.RedisRate == 0 {
		return err
	}
	if t.Staging != nil {
		t.skipped = append(t.skipped, "Redis, restored backups: not run with --cluster")
		return nil
	}
	t.redisLoad = newRedisWorkload(t)
	return t.createRedisBuckets(ctx)
}

// startLoad starts the HTTP and Redis workloads, and returns a function that stops them.
func (t *tester) startLoad(ctx context.Context) (stop func()) {
	stopHTTP := t.httpLoad.start(ctx)
	if t.redisLoad == nil {
		return stopHTTP
	}
	stopRedis := t.redisLoad.start(ctx)
	return func() {
		stopHTTP()
		stopRedis()
	}
}

func (t *tester) close(ctx context.Context) error {
	for _, h := range t.hosts {
		if h.client != nil {
			h.client.Close()
		}
	}
	if t.local == nil {
		return nil
	}
	return t.stopLocalCluster(ctx)
}

func (t *tester) now() time.Duration { return time.Since(t.startTime) }

func (t *tester) logf(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, _ = fmt.Fprintf(t.Progress, format+"\n", args...) // a lost line of progress does not affect the verdicts
}

func (t *tester) addViolationf(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.nodeVerdict.AddViolationf(format, args...)
}

// injectAll injects the scheduled faults one at a time. If the cluster does not recover from a fault, it
// records a violation and stops early.
func (t *tester) injectAll(ctx context.Context, s schedule.Schedule) error {
	if len(s.Mixes) == 0 {
		return deadline.Sleep(ctx, cmp.Or(t.Duration, time.Minute))
	}
	for f := range s.Faults() {
		e := &faultRecord{mix: f.Mix, restStart: t.now()}
		if err := deadline.Sleep(ctx, t.Rest); err != nil {
			return err
		}
		t.recordUsage(ctx)
		if t.isFinished(len(t.faults), e.restStart) {
			break
		}
		t.faults = append(t.faults, e)
		err := t.injectFault(ctx, e, f)
		if err == nil {
			err = t.awaitRecovery(ctx, e)
		}
		e.recoveredAt = t.now()
		if _, stuck := errors.AsType[*recoveryTimeoutError](err); stuck {
			t.addViolationf("fault %d, %s: %v", len(t.faults), f.Mix, err)
			return nil
		}
		if err != nil {
			return fmt.Errorf("fault %d, %s: %w", len(t.faults), f.Mix, err)
		}
		t.logf("%6.1fs    recovered in %.1fs", e.recoveredAt.Seconds(), (e.recoveredAt - e.healStart).Seconds())
	}
	return nil
}

// injectFault injects each part of a possibly combined fault, such as kill+cut. It waits for the fault's
// duration, and heals the parts in reverse order.
func (t *tester) injectFault(ctx context.Context, e *faultRecord, f schedule.Fault) (err error) {
	var active []activeFault
	e.injectStart = t.now()
	defer func() {
		e.healStart = t.now()
		e.injectEnd = cmp.Or(e.injectEnd, e.healStart) // a fault that could not be injected has no duration
		for _, fault := range slices.Backward(active) {
			err = errors.Join(err, fault.heal(ctx))
		}
	}()
	for _, p := range f.Parts {
		e.members = t.currentMembers() // refreshed before each part of the fault, because an earlier part may have added a node
		inject := faultTable[p.Kind].inject
		if t.Staging != nil {
			inject = (*tester).runScript
		}
		if t.redisLoad != nil {
			t.redisLoad.startSurge(ctx)
		}
		fault, err := inject(t, ctx, injection{e, p, f.Hold})
		if err != nil {
			return err
		}
		active = append(active, fault)
	}
	e.injectEnd = t.now()
	t.logf("%6.1fs  %s for %v: %s", e.injectEnd.Seconds(), f.Mix, f.Hold, strings.Join(e.notes, ", "))
	held, release := context.WithTimeout(ctx, f.Hold)
	defer release()
	var running sync.WaitGroup
	for _, fault := range active {
		if fault.during != nil {
			running.Go(func() { fault.during(held) })
		}
	}
	<-held.Done()
	running.Wait()
	return ctx.Err()
}

// awaitRecovery waits until the cluster is healthy again after the fault e. After a network partition, it
// also measures how long the nodes take to see each other.
func (t *tester) awaitRecovery(ctx context.Context, e *faultRecord) error {
	if e.partition != nil && len(e.mix) == 1 {
		if err := t.awaitAll(ctx, t.checkSeesAll); err != nil {
			return err
		}
		t.recordValue(rejoinTime, (t.now() - e.healStart).Seconds())
	}
	return t.awaitHealthy(ctx)
}
