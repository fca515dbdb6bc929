// Package standby keeps a node's store identical to the latest restore point of another cluster's backup, and promotes such nodes to
// a cluster. DESIGN.md gives the rules.
//
// Invariants:
//
//   - Until its promotion is finished, a node's core is not connected. Nothing but this package changes its records.
//   - All nodes decide on the same restore point.
//   - A node starts normally either with exactly that point, or with its records bound for quarantine.
//   - A node that has finished never reads the repository again.
package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/transport"
)

const (
	pollInterval = 2 * time.Second
	// After a pass without progress, the node pauses for pauseFactor times as long, up to maxPause. That limits the cost of listing a
	// large directory, and of retrying a damaged backup.
	pauseFactor, maxPause = 10, 30 * time.Second
	memberPollInterval    = time.Second
	// stalledPolls is the number of polls of the members after which a node resumes an interrupted promotion.
	stalledPolls = 5
	// maxBacklog is how far a node may be behind the repository, and still count as following.
	maxBacklog = 10 * time.Second
)

// Config holds the dependencies of a [Standby].
type Config struct {
	Core *core.Core
	// Repository is needed only if the core was opened as a standby.
	Repository *repository.Repository
	// Settings holds the node's shared settings.
	Settings setting.Values
	// CheckBuckets returns an error if the node's settings contradict the primary's buckets.
	CheckBuckets func(bucket.Table) error
	Random       func() uint64
	Log          *zap.Logger
	// Ready is closed when a promoted node first becomes ready for clients.
	Ready <-chan struct{}
}

// Standby is one node's part in a standby. Other nodes have one too, which only reports that they are promoted or ordinary. It is safe
// for concurrent use.
type Standby struct {
	cfg       Config
	transport transport.Transport
	isAlive   func(kv.NodeID) bool
	started   time.Time

	// Only the goroutine of Run uses the loader and failingSince.
	loader       *loader // nil unless the node is a standby
	failingSince time.Time

	wake           chan struct{}
	searchesWanted atomic.Uint64
	loaded         atomic.Uint64 // records of the current step
	progress       atomic.Uint64 // counts the files read and the records written

	mu    sync.Mutex
	state state
}

// state is shared between goroutines. The values that its fields refer to are immutable.
type state struct {
	vote     vote
	point    *Point // nil unless the store holds a restore point, or is on its way to the next one
	runs     []pointRun
	isBusy   bool
	total    uint64    // records in the point that is being loaded
	advanced time.Time // when point last changed
	access   access.Table
	members  reports
	primary  setting.Values // the shared settings in the catalog

	target       time.Time           // the time Oldest of the point that the current pass is heading for
	isCatchingUp bool                // whether the last step of that pass has left a backlog
	activity     repository.Activity // as of the last search that a promotion has requested
	hadTokens    bool
	buckets      bucket.Table
	factors      []int          // see listFactors
	hasOnlyFullN bool           // see [mirror.hasOnlyFullN]
	smallN       bucket.Factors // see [mirror.collectSmallN]

	problem, settingsProblem, diskProblem error

	searchesDone uint64
	stopReading  context.CancelFunc
}

func (st *state) findSmallestN() int { return st.factors[0] }

func (st *state) hasBacklog() bool {
	return st.point == nil || st.target.Sub(st.point.Oldest) > maxBacklog
}

// Open loads the node's state from its store.
func Open(cfg Config) (*Standby, error) {
	s := &Standby{cfg: cfg, started: time.Now(), wake: make(chan struct{}, 1), state: state{stopReading: func() {}}}
	if err := loadJSON(cfg.Core.Store(), metadataVote, &s.state.vote); err != nil || !cfg.Core.Options().Standby {
		return s, err
	}
	s.state.factors = []int{s.defaultN()}
	m := &mirror{core: cfg.Core, log: cfg.Log, onWrite: func() { s.loaded.Add(1); s.progress.Add(1) }}
	s.loader = &loader{
		mirror: m, tail: cfg.Repository.NewTail(&s.progress), onStep: s.publishStep, mismatches: make(map[string]int),
		onRoute: func(r *repository.Route) { s.updateState(func(st *state) { st.target = r.Tip.Oldest }) },
	}
	if err := m.loadState(); err != nil {
		return nil, err
	}
	if s.state.access = cfg.Core.AccessTable(); m.at.Cluster != "" {
		s.publishCatalog()
	}
	s.publishPoint()
	return s, nil
}

// Connect gives the standby its way to the other nodes. It must precede Run, Promote and Status.
func (s *Standby) Connect(t transport.Transport, isAlive func(kv.NodeID) bool) {
	s.transport, s.isAlive = t, isAlive
}

// PromotedFrom returns the repository that the node followed until its promotion, or "" if it was not promoted.
func (s *Standby) PromotedFrom() string { return s.readState().vote.Repository }

// AccessTable returns the tokens and the mode of authentication that the cluster would have after a promotion.
func (s *Standby) AccessTable() access.Table { return s.readState().access }

// MayReplaceMember reports whether an empty node may take over the ID of a member whose disk is lost. That member's vote is lost too,
// so the others must rule out that it has helped to decide a promotion.
func (s *Standby) MayReplaceMember() bool {
	members := s.readState().members
	return len(members) > 0 && members.isUndecided()
}

func (s *Standby) defaultN() int { return s.cfg.Core.Options().Defaults.N }

func (s *Standby) readState() state {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state
}

func (s *Standby) updateState(change func(*state)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.state)
}

// Run follows the repository. It returns nil once the node is promoted, and its core must then be closed and opened normally.
func (s *Standby) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	defer tasks.Wait()
	defer cancel()
	if err := s.loader.mirror.loadUndoLog(ctx); err != nil {
		s.cfg.Log.Warn("cannot remove the outdated undo log", zap.Error(err))
	}
	s.pollMembers(ctx) // a node that has missed the promotion should not load later points first
	tasks.Go(func() { s.watchMembers(ctx) })
	tasks.Go(func() { s.scrubFiles(ctx) })
	for !s.readState().vote.isFinished() {
		began, pause := time.Now(), pollInterval
		s.runPass(ctx)
		if st := s.readState(); st.advanced.Before(began) && !st.vote.IsDecided {
			pause = min(max(pause, pauseFactor*time.Since(began)), maxPause)
		}
		select {
		case <-s.wake:
		case <-time.After(pause):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (s *Standby) runPass(ctx context.Context) {
	reading, stop := context.WithCancel(ctx)
	defer stop()
	s.updateState(func(st *state) { st.stopReading = stop })
	before, wanted := s.readState(), s.searchesWanted.Load()
	s.loader.mirror.view = s.cfg.Core.Views().Current()
	err := s.checkLayout()
	if m := s.loader.mirror; !m.isExact && len(m.undo) > 0 { // a step was not finished
		err = cmp.Or(s.loader.undoStep(ctx), err)
	}
	switch {
	case before.vote.IsDecided:
		err = s.finishPromotion(ctx, before.vote.Point)
	case before.vote.Point == nil && err == nil:
		err = s.followRepository(ctx, reading, wanted > before.searchesDone)
		err = cmp.Or(err, s.loader.mirror.trimUndo(ctx, s.readState().members.findCommonPoint()))
	}
	if errors.Is(err, context.Canceled) {
		err = nil
	}
	if err != nil && !errors.Is(err, errNoLayout) && (before.problem == nil || before.problem.Error() != err.Error()) {
		s.cfg.Log.Warn("the standby cannot advance; retrying", zap.Error(err), doctor.Standby.Field())
	}
	s.publishPoint()
	s.updateState(func(st *state) {
		st.problem, st.searchesDone, st.target, st.isCatchingUp = err, wanted, time.Time{}, false
	})
}

func (s *Standby) followRepository(ctx, reading context.Context, isThorough bool) error {
	l := s.loader
	err := l.checkDamage(ctx)
	if err == nil {
		err = l.followLatest(ctx, reading, isThorough)
	}
	if err == nil && isThorough {
		var activity repository.Activity
		activity, err = l.tail.ReadActivity(reading, l.mirror.at.Partitions)
		s.updateState(func(st *state) { st.activity = activity })
	}
	switch {
	case errors.Is(err, repository.ErrKey):
		return fmt.Errorf("%w: give its private key with --standby-key-file", repository.ErrKey)
	case repository.IsLost(err) && l.mirror.hadTokens:
		return fmt.Errorf("%w: run starling backup create --full --with-tokens on the primary, and restart its follower", err)
	case repository.IsLost(err):
		return fmt.Errorf("%w: run starling backup create --full on the primary, and restart its follower", err)
	}
	return err
}

var errNoLayout = errors.New("the standby's nodes have not formed a cluster yet: start all of them, one with --bootstrap")

// checkLayout returns an error unless the node is a member of the first layout. Only a running cluster creates later ones.
func (s *Standby) checkLayout() error {
	v := s.cfg.Core.Views().Current()
	switch _, isMember := v.Member(s.cfg.Core.ID()); {
	case v.Newest() == nil:
		return errNoLayout
	case v.Newest().Version() > 1:
		return errors.New("the other nodes are a running cluster whose layout has changed: wait until one of them responds, or check --seeds")
	case !isMember:
		return errors.New("this node is not a member, and a standby's layout is fixed: it joins after the promotion")
	}
	return nil
}

func (s *Standby) publishStep(step *repository.Step, isDone bool) {
	if !isDone {
		s.loaded.Store(0)
		s.updateState(func(st *state) { st.isBusy, st.total, st.target, st.problem = true, step.Records, step.Target, nil })
		return
	}
	if step.Catalog != nil {
		s.publishCatalog()
	}
	s.publishPoint()
}

func (s *Standby) publishCatalog() {
	catalog := s.loader.mirror.catalog
	tokens, badTokens := buildAccessTable(catalog, time.Now())
	buckets, badBuckets := buildBucketTable(catalog, s.defaultN())
	tokens, problem := tokens.Merge(s.cfg.Core.AccessTable()), cmp.Or(badTokens, badBuckets, s.cfg.CheckBuckets(buckets))
	if flags, hidesData := setting.CompareWithPrimary(s.cfg.Settings, catalog.Settings); hidesData {
		problem = fmt.Errorf("it cannot be promoted, because %s %s", hidingSettings, flags)
	} else if flags != "" && problem == nil {
		problem = fmt.Errorf("its settings differ from the primary's: restart it with %s", flags)
	}
	s.updateState(func(st *state) {
		st.access, st.primary, st.settingsProblem, st.factors = tokens, catalog.Settings, problem, listFactors(buckets, s.defaultN())
		st.buckets = buckets
	})
}

func (s *Standby) publishPoint() {
	m := s.loader.mirror
	runs, hasOnlyFullN := m.listRuns(), m.isExact && m.hasOnlyFullN(s.readState().buckets, s.defaultN())
	smallN := m.collectSmallN(s.defaultN())
	s.updateState(func(st *state) {
		old := st.point
		if st.isBusy, st.runs, st.hasOnlyFullN, st.smallN = false, runs, hasOnlyFullN, smallN; !m.isExact {
			st.point = nil
			return
		}
		st.point = &runs[0].Last
		st.isCatchingUp, st.hadTokens = st.hasBacklog(), m.hadTokens
		if old == nil || old.Link != m.at.Link {
			st.advanced = time.Now()
		}
	})
}

// pollMembers learns of a decision that this node has missed.
func (s *Standby) pollMembers(ctx context.Context) {
	all := s.callMembers(ctx, request{})
	s.updateState(func(st *state) { st.members = all })
	if p := all.findDecision(); p != nil && !s.readState().vote.IsDecided {
		_ = s.storeVote(ctx, request{Kind: kindDecide, Point: p}.applyTo) // the next poll retries
	}
}

func (s *Standby) watchMembers(ctx context.Context) {
	for stalled := 0; deadline.Sleep(ctx, memberPollInterval) == nil; {
		s.pollMembers(ctx)
		if v := s.readState().vote; v.Point == nil || v.IsDecided {
			stalled = 0
		} else if stalled++; stalled%stalledPolls == 0 {
			_, _ = s.agreeOnPoint(ctx, nil) // the node's state shows that the promotion is still open
		}
	}
}

// scrubFiles finds disk damage while the repository can still repair it.
func (s *Standby) scrubFiles(ctx context.Context) {
	store, every := s.cfg.Core.Store(), cmp.Or(s.cfg.Core.Options().Repairs.Scrub, 24*time.Hour)
	for deadline.Sleep(ctx, time.Second) == nil {
		var failure error
		err := store.CheckFiles(every, func(partition uint16, leaf uint8) {
			failure = cmp.Or(failure, rebuildLeaf(ctx, store, leafID{partition, leaf}))
			notify.Set(s.wake)
		})
		err = cmp.Or(err, failure, store.CheckSpace(), store.CheckPresence())
		s.updateState(func(st *state) { st.diskProblem = err })
	}
}
