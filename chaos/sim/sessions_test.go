package sim

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/vclock"
)

var noTokenFlag = flag.Bool("sessions.notoken", false, "run TestSessions without tokens, and require each anomaly")

// TestSessions checks causality across keys under random faults. The flags -sim.seed, -sim.from, -sim.seeds, -sim.regions
// and -sim.log work as for TestSim.
func TestSessions(t *testing.T) {
	trials.SkipUnlessSlow(t)
	first, count := *fromFlag, cmp.Or(*seedsFlag, runCount(8, 30))
	if *seedFlag >= 0 {
		first, count = uint64(*seedFlag), 1
	}
	var anomalies history.Anomalies
	var reads, replicaReads int
	for seed := first; seed < first+count; seed++ {
		r := runSessions(t, seed, !*noTokenFlag)
		verdict, found := r.checker.Summarize()
		reads += verdict.Checked
		for _, n := range r.replicaReads {
			replicaReads += int(n)
		}
		for kind, n := range found {
			anomalies[kind] += n
		}
		if verdict.Violations > 0 && !*noTokenFlag {
			t.Errorf("broken: seed %d: %s\nfaults: %v\nreplay it with -sim.seed=%d", seed, strings.Join(verdict.Examples, "\n"), r.plan.Faults, seed)
		}
	}
	t.Logf("figure: %d seeds, %d reads, %d served by one replica in a session: %v", count, reads, replicaReads, anomalies)
	if *noTokenFlag {
		t.Logf("figure: without a token: %v", anomalies)
	}
	if *noTokenFlag && slices.Contains(anomalies[:], 0) {
		t.Error("broken: the load does not show each anomaly without tokens")
	}
	if !*noTokenFlag && count > 1 && replicaReads == 0 {
		t.Error("broken: all reads used a quorum")
	}
}

func TestSessionSeedRepeatsItsTrace(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range cmp.Or(*seedsFlag, 3) {
		if first := runSessions(t, seed, true).sched.TraceHash(); first != runSessions(t, seed, true).sched.TraceHash() {
			t.Errorf("seed %d has two traces", seed)
		}
	}
}

// sessionRun is one run of TestSessions. Only the scheduler's goroutine uses it.
type sessionRun struct {
	*world

	rng          *rand.Rand
	useTokens    bool
	checker      history.Causality
	keys         []*sessionKey
	lastID       int
	replicaReads map[*process]uint64
}

type sessionKey struct {
	key       kv.Key
	context   vclock.Token
	inDoubt   bool // a write has failed, and could still appear after a removal
	isRemoved bool
	// unordered lists the versions whose outcome is unknown under last write wins. They may take effect after any later write.
	unordered []int
}

type sessionUser struct {
	name  string
	token kv.HLC
	seen  history.Observer
	own   []*sessionKey
}

// The replicas need some rounds before they serve reads by themselves, so the faults begin later.
const sessionWarmUp, sessionRunTime = 7 * time.Second, 18 * time.Second

func drawSessionPlan(seed uint64, rng *rand.Rand) plan.Plan {
	p := plan.Plan{Seed: seed, Nodes: pickOne(rng, 3, 3, 3, 3, 3, 4, 4, 5), RoundTrip: plan.DrawRoundTrip(seed, *regionsFlag)}
	p.Repairs = core.RepairOptions{
		OldWrites: 3 * time.Second, ReapEvery: 3 * time.Second, Reap: reap.Rules{After: time.Second, Skew: time.Second, IDMemory: plan.IDMemory},
	}
	addFault := func(kinds ...plan.FaultKind) {
		f := plan.Fault{
			Kind: pickOne(rng, kinds...), Node: rng.IntN(p.Nodes), Size: rng.Float64(), Seed: rng.Uint64(),
			At: sessionWarmUp + drawDuration(rng, sessionRunTime/2), For: drawDuration(rng, 5*time.Second),
		}
		if f.Other = (f.Node + 1 + rng.IntN(p.Nodes-1)) % p.Nodes; f.Kind == plan.Join {
			f.Node = p.Nodes
		}
		p.Faults = append(p.Faults, f)
	}
	for range 2 + rng.IntN(4) {
		addFault(plan.Cut, plan.Cut, plan.CutOneWay, plan.Isolate, plan.Isolate, plan.Flap, plan.Lag, plan.MessageLoss, plan.Duplication,
			plan.Kill, plan.PowerCut, plan.Pause, plan.SlowDisk, plan.ClockJump)
	}
	if rng.IntN(2) == 0 { // at most one of these, because a quorum write need not survive two lost copies
		addFault(plan.Wipe, plan.BitRot, plan.Blackout, plan.Join, plan.Leave, plan.ChangeN)
	}
	if rng.IntN(5) == 0 {
		p.Faults = append(p.Faults, plan.Fault{Kind: plan.EnableHomes, At: 1000, For: 1})
	}
	if rng.IntN(3) == 0 && p.Nodes > 3 {
		p.Faults = append(p.Faults, plan.Fault{Kind: plan.ChangeN, Other: p.Nodes - 1, For: 1})
	} else {
		p.ReplicasOnly, p.ReplicasOnlyAt = p.Nodes > 3 && rng.IntN(2) == 0, time.Millisecond
	}
	return p
}

func drawDuration(rng *rand.Rand, limit time.Duration) time.Duration {
	return 1 + time.Duration(rng.Int64N(int64(limit)))
}

func runSessions(t *testing.T, seed uint64, useTokens bool) *sessionRun {
	t.Helper()
	r := &sessionRun{rng: random.NewRand(seed, random.SaltSessions), useTokens: useTokens, replicaReads: make(map[*process]uint64)}
	synctest.Test(t, func(*testing.T) {
		r.world = newWorld(drawSessionPlan(seed, r.rng))
		if r.plan.HomedKey = 1; *logFlag {
			r.sched.Log = os.Stdout
		}
		r.start()
		defer r.stop()
		for _, f := range r.plan.Faults {
			r.scheduleFault(f)
		}
		for range r.rng.IntN(3) {
			r.scheduleWithin(sessionRunTime, r.advanceOneClock)
		}
		for i := range 4 {
			u := &sessionUser{name: "user " + strconv.Itoa(i)}
			if i < 2 { // the others only read, so that their tokens are older
				u.own = []*sessionKey{{key: r.key(2 * i)}, {key: r.key(2*i + 1)}}
			}
			r.keys = append(r.keys, u.own...)
			r.scheduleRequest(u)
		}
		r.wait(sessionRunTime)
	})
	return r
}

func (r *sessionRun) scheduleWithin(limit time.Duration, do func()) {
	r.lastID++
	r.sched.Schedule(r.sched.Now()+drawDuration(r.rng, limit), "session event "+strconv.Itoa(r.lastID), do)
}

// advanceOneClock skews the hybrid clocks, which ignore most jumps of a system clock.
func (r *sessionRun) advanceOneClock() {
	if m := pickOne(r.rng, r.machines...); m.process != nil {
		m.advanceClock(drawDuration(r.rng, 10*time.Second))
	}
}

func (m *machine) advanceClock(by time.Duration) kv.HLC {
	to := m.process.Clock().Now() + kv.Instant(by.Milliseconds())
	m.process.Clock().Hear(to)
	return to
}

func (r *sessionRun) scheduleRequest(u *sessionUser) {
	pause := pickOne(r.rng, 10*time.Millisecond, time.Second)
	if r.sched.Now() < r.zero+sessionWarmUp {
		pause = 3 * time.Second
	}
	r.scheduleWithin(pause, func() {
		m, k := pickOne(r.rng, r.machines...), pickOne(r.rng, r.keys...)
		switch {
		case m.process == nil:
			r.scheduleRequest(u)
		case slices.Contains(u.own, k) && !k.isRemoved && r.rng.IntN(5) == 0:
			r.writeKey(u, m, k)
		default:
			r.readVersion(u, m, k)
		}
	})
}

// sendRequest runs request on another goroutine, and then finish on the scheduler's.
func (r *sessionRun) sendRequest(u *sessionUser, m *machine, request func(*process, coordinator.Options) error, finish func(error)) {
	p, o := m.process, coordinator.Options{R: quorum.One, Timeout: 700*time.Millisecond + 4*r.plan.RoundTrip}
	if r.useTokens {
		o.Session = &message.Session{After: u.token}
	}
	r.requests.Go(func() {
		err := request(p, o)
		r.sched.Post(u.name, func(uint64) {
			if m.process != p {
				err = errConnectionLost
			}
			if r.useTokens && err == nil {
				u.token = o.Session.Token()
			}
			finish(err)
			r.scheduleRequest(u)
		})
	})
}

func (r *sessionRun) writeKey(u *sessionUser, m *machine, k *sessionKey) {
	put, name := coordinator.Put{Key: k.key, Token: k.context}, k.key.Name
	k.isRemoved = !k.inDoubt && len(k.context.Seen) > 0 && r.rng.IntN(4) == 0
	var version int
	if put.Tombstone = k.isRemoved && r.rng.IntN(2) == 0; put.Tombstone {
		version = r.checker.BeginRemoval(name)
	} else {
		version = r.checker.BeginWrite(&u.seen, name)
		if put.Value = []byte(strconv.Itoa(version)); k.isRemoved {
			put.TTL = time.Second + drawDuration(r.rng, 5*time.Second)
			r.checker.BeginRemoval(name)
		}
	}
	var done coordinator.PutResult
	r.sendRequest(u, m, func(p *process, o coordinator.Options) (err error) {
		put.Options = o
		done, err = p.Coordinator().Put(context.Background(), put)
		return err
	}, func(err error) {
		r.sched.Tracef("%s at %s writes version %d of %s, token %d: %t", u.name, m.name, version, name, u.token>>16, err == nil)
		if e, ok := errors.AsType[*kv.Error](err); err != nil && r.isLastWriteWins(k.key) && (!ok || e.Outcome != kv.NotApplied) {
			k.unordered = append(k.unordered, version)
		}
		if k.inDoubt = k.inDoubt || err != nil; err == nil {
			k.context = done.Token
			u.seen.NoteWritten(name, version)
		}
	})
}

func (r *sessionRun) isLastWriteWins(key kv.Key) bool {
	return key.Bucket == plan.HomedBucket && slices.ContainsFunc(r.plan.Faults, func(f plan.Fault) bool { return f.Kind == plan.EnableHomes })
}

func (r *sessionRun) readVersion(u *sessionUser, m *machine, k *sessionKey) {
	var got coordinator.GetResult
	key := k.key
	r.sendRequest(u, m, func(p *process, o coordinator.Options) (err error) {
		got, err = p.Coordinator().Get(context.Background(), coordinator.Get{Key: key, Options: o})
		return err
	}, func(err error) {
		if err != nil || slices.Contains(k.unordered, findLatestVersion(got)) {
			return
		}
		who := fmt.Sprintf("at %v, %s at %s", r.sched.Now()-r.zero, u.name, m.name)
		r.sched.Tracef("%s reads version %d of %s, token %d", who, findLatestVersion(got), key.Name, u.token>>16)
		r.checker.CheckRead(&u.seen, who, key.Name, findLatestVersion(got))
		r.replicaReads[m.process] = m.process.Coordinator().Stats().SessionReplicaReads
	})
}

func findLatestVersion(got coordinator.GetResult) (latest int) {
	for _, v := range got.Values {
		version, _ := strconv.Atoi(string(v.Data))
		latest = max(latest, version)
	}
	return latest
}
