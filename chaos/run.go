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
	"github.com/starling-kv/starling/internal/deadline"
)

// Setup is what a run gets from the command around it.
type Setup struct {
	Args     []string  // of the command, for the line that repeats the run
	Progress io.Writer // gets a line for each fault
	// Ask sends a request without a body to a node, and returns the body of a good answer.
	Ask func(ctx context.Context, method, url string) (io.ReadCloser, error)

	// Program runs the nodes with the environment Env, and Dir takes their data.
	Program, Dir string
	Env          []string
	// Shared says why this process has no namespaces of its own; nil if it has.
	Shared error
	// Staging is a cluster that runs already; nil has the run start one.
	Staging *Staging
}

// harness is one run.
type harness struct {
	*Options
	Setup

	startTime time.Time
	hosts     []*host       // all places, taken or free
	local     *localCluster // nil on a staging cluster
	httpLoad  *workload
	redisLoad *redisWorkload // nil on a staging cluster, and with --redis-rate 0
	faults    []*faultRecord
	usage     []resourceUsage
	skipped   []string
	paused    atomic.Bool // the load waits for a recovery
	pauses    int

	mu           sync.Mutex
	nodeVerdict  history.Verdict // crashes, failed recoveries, and acknowledgements that no disk backs
	measurements map[goalMetric][]float64
}

// faultRecord is a fault as it happened.
type faultRecord struct {
	mix     schedule.Mix
	members []*host
	victims []*host
	notes   []string
	// partition and owners are those of a partition: the owners of each partition of keys, as indexes of members.
	partition *schedule.Partition
	owners    [][]int

	restStart, injectStart, injectEnd, healStart, recoveredAt time.Duration
}

func (e *faultRecord) notef(format string, args ...any) {
	e.notes = append(e.notes, fmt.Sprintf(format, args...))
}

// activeFault is a fault that has been injected.
type activeFault struct {
	// during runs until the fault's time is over; it may be nil.
	during func(ctx context.Context)
	// heal undoes the fault. It runs also after an interruption, and must not wait then.
	heal func(ctx context.Context) error
}

// Run runs the cluster under load and faults, checks it, and writes the report. An error says that
// the harness has failed; a broken promise stands in the report.
func Run(ctx context.Context, o Options, s Setup) (_ *Report, err error) {
	o.Seed = cmp.Or(o.Seed, 1+rand.Uint64N(1e9))
	t := &harness{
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
	stop := t.startLoad(ctx)
	err = t.injectAll(ctx, schedule.Schedule{Seed: o.Seed, Mixes: mixes, Holds: o.Hold})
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

// open starts or finds the cluster, and prepares the workload.
func (t *harness) open(ctx context.Context, mixes []schedule.Mix) (err error) {
	if t.Staging != nil {
		err = t.discoverStaging(ctx)
	} else {
		err = t.startLocalCluster(ctx, slices.Concat(mixes...))
	}
	if err == nil {
		err = t.awaitHealthy(ctx)
	}
	if err != nil {
		return fmt.Errorf("before any fault: %w", err)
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

// startLoad starts the HTTP clients and the Redis clients.
func (t *harness) startLoad(ctx context.Context) (stop func()) {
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

func (t *harness) close(ctx context.Context) error {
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

func (t *harness) now() time.Duration { return time.Since(t.startTime) }

func (t *harness) logf(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, _ = fmt.Fprintf(t.Progress, format+"\n", args...) // the run goes on without a reader
}

func (t *harness) addViolationf(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.nodeVerdict.AddViolationf(format, args...)
}

// injectAll injects one fault after the other, and stops early if the cluster does not recover.
func (t *harness) injectAll(ctx context.Context, s schedule.Schedule) error {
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

// injectFault injects the parts of a fault, holds them, and heals them in reverse order.
func (t *harness) injectFault(ctx context.Context, e *faultRecord, f schedule.Fault) (err error) {
	var effects []activeFault
	e.injectStart = t.now()
	defer func() {
		e.healStart = t.now()
		for _, fault := range slices.Backward(effects) {
			err = errors.Join(err, fault.heal(ctx))
		}
	}()
	for _, p := range f.Parts {
		e.members = t.currentMembers() // a change of the layout comes first, and adds its newcomer
		inject := faultTable[p.Kind].inject
		if t.Staging != nil {
			inject = (*harness).runScript
		}
		if t.redisLoad != nil {
			t.redisLoad.startSurge(ctx)
		}
		fault, err := inject(t, ctx, injection{e, p, f.Hold})
		if err != nil {
			return err
		}
		effects = append(effects, fault)
	}
	e.injectEnd = t.now()
	t.logf("%6.1fs  %s for %v: %s", e.injectEnd.Seconds(), f.Mix, f.Hold, strings.Join(e.notes, ", "))
	held, release := context.WithTimeout(ctx, f.Hold)
	defer release()
	var running sync.WaitGroup
	for _, fault := range effects {
		if fault.during != nil {
			running.Go(func() { fault.during(held) })
		}
	}
	<-held.Done()
	running.Wait()
	return ctx.Err()
}

// awaitRecovery waits until the cluster is whole again.
func (t *harness) awaitRecovery(ctx context.Context, e *faultRecord) error {
	if e.partition != nil && len(e.mix) == 1 {
		if err := t.awaitAll(ctx, t.checkSeesAll); err != nil {
			return err
		}
		t.recordValue(rejoinTime, (t.now() - e.healStart).Seconds())
	}
	return t.awaitHealthy(ctx)
}
