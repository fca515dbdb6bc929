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

// trial is one run.
type trial struct {
	*Options
	Setup

	begun    time.Time
	hosts    []*host // all places, taken or free
	stage    *stage  // nil on a staging cluster
	work     *workload
	redis    *redisWorkload // nil on a staging cluster, and with --redis-rate 0
	episodes []*episode
	usage    []footprint
	leftOut  []string
	paused   atomic.Bool // the load waits for a recovery
	pauses   int

	mu       sync.Mutex
	nodes    history.Verdict // crashes, failed recoveries, and acknowledgements that no disk backs
	measures map[measure][]float64
}

// episode is a fault as it happened.
type episode struct {
	mix     schedule.Mix
	members []*host
	victims []*host
	notes   []string
	// links and owners are those of a partition: the owners of each partition of keys, as indexes of members.
	links  *schedule.Links
	owners [][]int

	quiet, begun, injected, healing, recovered time.Duration
}

func (e *episode) notef(format string, args ...any) {
	e.notes = append(e.notes, fmt.Sprintf(format, args...))
}

// effect is a fault that has been injected.
type effect struct {
	// during runs until the fault's time is over; it may be nil.
	during func(ctx context.Context)
	// heal undoes the fault. It runs also after an interruption, and must not wait then.
	heal func(ctx context.Context) error
}

// Run runs the cluster under load and faults, checks it, and writes the report. An error says that
// the harness has failed; a broken promise stands in the report.
func Run(ctx context.Context, o Options, s Setup) (_ *Report, err error) {
	o.Seed = cmp.Or(o.Seed, 1+rand.Uint64N(1e9))
	t := &trial{
		Options: &o, Setup: s, measures: make(map[measure][]float64),
		nodes: history.Verdict{Checker: "nodes recover", Unit: "faults"},
	}
	deck, err := t.possible()
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(o.Report, 0o750); err != nil {
		return nil, fmt.Errorf("--report: %w", err)
	}
	t.sayf("%s", commandLine(s.Args, o.Seed))
	defer func() { err = errors.Join(err, t.close(ctx)) }()
	if err := t.open(ctx, deck); err != nil {
		return nil, err
	}
	stop := t.startLoad(ctx)
	err = t.injectAll(ctx, schedule.Schedule{Seed: o.Seed, Deck: deck, Holds: o.Hold})
	stop()
	var verdicts findings
	if err == nil {
		t.sayf("checking")
		verdicts = t.check(ctx)
	}
	if ctx.Err() != nil {
		return nil, errors.New("interrupted: nothing was checked")
	}
	if err != nil {
		return nil, fmt.Errorf("%w; the logs of the nodes are in %s", err, o.Report)
	}
	report := t.report(verdicts)
	return report, report.write()
}

// open starts or finds the cluster, and prepares the workload.
func (t *trial) open(ctx context.Context, deck []schedule.Mix) (err error) {
	if t.Staging != nil {
		err = t.findStaging(ctx)
	} else {
		err = t.buildStage(ctx, slices.Concat(deck...))
	}
	if err == nil {
		err = t.settle(ctx)
	}
	if err != nil {
		return fmt.Errorf("before any fault: %w", err)
	}
	t.begun = time.Now()
	if t.work, err = t.newWorkload(ctx); err != nil || t.RedisRate == 0 {
		return err
	}
	if t.Staging != nil {
		t.leftOut = append(t.leftOut, "Redis, restored backups: not run with --cluster")
		return nil
	}
	t.redis = newRedisWorkload(t)
	return t.createRedisBuckets(ctx)
}

// startLoad starts the HTTP clients and the Redis clients.
func (t *trial) startLoad(ctx context.Context) (stop func()) {
	stopHTTP := t.work.start(ctx)
	if t.redis == nil {
		return stopHTTP
	}
	stopRedis := t.redis.start(ctx)
	return func() {
		stopHTTP()
		stopRedis()
	}
}

func (t *trial) close(ctx context.Context) error {
	for _, h := range t.hosts {
		if h.client != nil {
			h.client.Close()
		}
	}
	if t.stage == nil {
		return nil
	}
	return t.closeStage(ctx)
}

func (t *trial) now() time.Duration { return time.Since(t.begun) }

func (t *trial) sayf(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, _ = fmt.Fprintf(t.Progress, format+"\n", args...) // the run goes on without a reader
}

func (t *trial) breakf(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.nodes.Breakf(format, args...)
}

// injectAll injects one fault after the other, and stops early if the cluster does not recover.
func (t *trial) injectAll(ctx context.Context, s schedule.Schedule) error {
	if len(s.Deck) == 0 {
		return deadline.Sleep(ctx, cmp.Or(t.Duration, time.Minute))
	}
	for f := range s.Faults() {
		e := &episode{mix: f.Mix, quiet: t.now()}
		if err := deadline.Sleep(ctx, t.Rest); err != nil {
			return err
		}
		t.noteUsage(ctx)
		if t.over(len(t.episodes), e.quiet) {
			break
		}
		t.episodes = append(t.episodes, e)
		err := t.inject(ctx, e, f)
		if err == nil {
			err = t.recover(ctx, e)
		}
		e.recovered = t.now()
		if _, stuck := errors.AsType[*stuckError](err); stuck {
			t.breakf("fault %d, %s: %v", len(t.episodes), f.Mix, err)
			return nil
		}
		if err != nil {
			return fmt.Errorf("fault %d, %s: %w", len(t.episodes), f.Mix, err)
		}
		t.sayf("%6.1fs    recovered in %.1fs", e.recovered.Seconds(), (e.recovered - e.healing).Seconds())
	}
	return nil
}

// inject injects the parts of a fault, holds them, and heals them in reverse order.
func (t *trial) inject(ctx context.Context, e *episode, f schedule.Fault) (err error) {
	var effects []effect
	e.begun = t.now()
	defer func() {
		e.healing = t.now()
		for _, fx := range slices.Backward(effects) {
			err = errors.Join(err, fx.heal(ctx))
		}
	}()
	for _, p := range f.Parts {
		e.members = t.members() // a change of the layout comes first, and adds its newcomer
		how := faultTable[p.Kind].inject
		if t.Staging != nil {
			how = (*trial).runScript
		}
		if t.redis != nil {
			t.redis.surge(ctx)
		}
		fx, err := how(t, ctx, injection{e, p, f.Hold})
		if err != nil {
			return err
		}
		effects = append(effects, fx)
	}
	e.injected = t.now()
	t.sayf("%6.1fs  %s for %v: %s", e.injected.Seconds(), f.Mix, f.Hold, strings.Join(e.notes, ", "))
	held, release := context.WithTimeout(ctx, f.Hold)
	defer release()
	var running sync.WaitGroup
	for _, fx := range effects {
		if fx.during != nil {
			running.Go(func() { fx.during(held) })
		}
	}
	<-held.Done()
	running.Wait()
	return ctx.Err()
}

// recover waits until the cluster is whole again.
func (t *trial) recover(ctx context.Context, e *episode) error {
	if e.links != nil && len(e.mix) == 1 {
		if err := t.awaitAll(ctx, t.seesAll); err != nil {
			return err
		}
		t.measure(rejoinTime, (t.now() - e.healing).Seconds())
	}
	return t.settle(ctx)
}
