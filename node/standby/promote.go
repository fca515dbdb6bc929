package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/deadline"
)

const (
	// PromoteTimeout limits [Standby.Promote].
	PromoteTimeout = 2 * time.Minute
	// refreshTimeout is how long a promotion waits for nodes that make no progress.
	refreshTimeout = 15 * time.Second
	refreshPoll    = 20 * time.Millisecond
	replicaPoll    = 200 * time.Millisecond
	maxRounds      = 5
	maxRoundPause  = 300 * time.Millisecond
	// giveUpAfter is how long a node tries to load the decided point before it turns to the other replicas.
	giveUpAfter = 10 * time.Second
)

// ErrUnknown means that a promotion was interrupted after some nodes may have accepted it.
var ErrUnknown = errors.New("too few nodes confirmed the promotion, which may still complete: see starling standby status, and try again")

// Promote makes the members agree on a restore point, and returns it. Each node then finishes the promotion by itself. Repeated and
// concurrent calls return the same point. isForced overrides the signs that the point lacks writes.
func (s *Standby) Promote(ctx context.Context, isForced bool) (*Point, error) {
	ctx, cancel := context.WithTimeout(ctx, PromoteTimeout)
	defer cancel()
	p, err := s.tryPromote(ctx, isForced)
	if v := s.readState().vote; v.IsDecided {
		return v.Point, nil
	}
	return p, err
}

func (s *Standby) tryPromote(ctx context.Context, isForced bool) (*Point, error) {
	all := s.callMembers(ctx, request{})
	if p := all.findDecision(); p != nil {
		return p, nil
	}
	if err := cmp.Or(s.checkLayout(), all.checkMembers()); err != nil {
		return nil, err
	}
	isResponsive, err := s.awaitLastPoint(ctx, isForced)
	if err != nil {
		return nil, err
	}
	all, err = s.awaitReplicas(ctx)
	if p := all.findDecision(); p != nil || err != nil {
		return p, err
	}
	reference, err := all.findReference(s.buildReport())
	if err != nil {
		return nil, err
	}
	view, st := s.cfg.Core.Views().Current(), s.readState()
	p, err := all.choosePoint(promotion{
		view: view, defaultN: s.defaultN(), factors: st.factors, own: reference.Status,
		isForced: isForced, isRepositoryUsable: isResponsive && reference.Status.Problem == "",
	})
	if err == nil && !isForced {
		smallestN := max(st.findSmallestN(), all.selectFactors(view, st.factors, s.defaultN(), p)[0]) // only a bucket's n causes a refusal
		err = cmp.Or(checkNewest(st.activity.Ranking, p), all.checkLosses(view, smallestN, p, st.hadTokens))
	}
	if err = cmp.Or(all.checkSettings(reference.Primary), err); err != nil {
		return nil, err
	}
	return s.agreeOnPoint(ctx, p)
}

// checkNewest refuses a point that only a wrong clock may have made the latest.
func checkNewest(r repository.Ranking, p *Point) error {
	if err := r.CheckNewest(p.Position); err != nil {
		return fmt.Errorf("%w: run starling backup create on the primary and try again, or add --force", err)
	}
	return nil
}

var (
	errCatchingUp   = errors.New("the standby is still catching up with its repository: see starling standby status, and try again")
	errStillReading = errors.New("the node is still reading the repository")
)

// awaitLastPoint loads the latest restore point, and then checks that no further one appears in any chain. isResponsive is false if
// a forced promotion goes on although the repository has failed or hangs.
func (s *Standby) awaitLastPoint(ctx context.Context, isForced bool) (isResponsive bool, _ error) {
	first, err := s.refreshPoint(ctx, isForced)
	if err == nil && !isForced {
		_ = deadline.Sleep(ctx, time.Until(first.activity.Overdue)) // refreshPoint checks ctx
		var second state
		if second, err = s.refreshPoint(ctx, false); err == nil && second.activity.LastSeen.After(first.activity.LastSeen) {
			return false, errors.New("the primary is still running, because restore points keep arriving: " +
				"stop its clients and then starling backup follow, or add --force to lose its later writes")
		}
	}
	switch {
	case errors.Is(err, errCatchingUp):
		return false, err
	case isForced:
	case first.point == nil:
		return false, errors.New("this node has no restore point: see starling standby status, or add --force to use that of the other nodes")
	case err != nil:
		return false, fmt.Errorf("a later restore point may exist (%w): try again, or add --force to use the point of %s",
			err, first.point.Ended.Format(time.RFC3339))
	}
	return err == nil || errors.Is(err, errStillReading), nil
}

// stallTimer measures how long a counter has kept its value.
type stallTimer struct {
	value uint64
	since time.Time
}

func (t *stallTimer) hasStalled(value uint64) bool {
	if value != t.value || t.since.IsZero() {
		t.value, t.since = value, time.Now()
	}
	return time.Since(t.since) > refreshTimeout
}

// refreshPoint makes all members search the repository, and waits for this node's search as long as that makes progress. A forced
// promotion does not wait long for the last few seconds of writes.
func (s *Standby) refreshPoint(ctx context.Context, isForced bool) (state, error) {
	s.callMembers(ctx, request{Kind: kindSearch})
	wanted, began := s.searchesWanted.Load(), time.Now()
	var timer stallTimer
	for {
		switch st := s.readState(); {
		case st.searchesDone >= wanted || st.vote.Point != nil:
			return st, st.problem
		case timer.hasStalled(s.progress.Load()), isForced && time.Since(began) > refreshTimeout && !st.isBusy && !st.hasBacklog():
			if time.Since(timer.since) > refreshTimeout/2 {
				return st, errors.New("the repository does not respond")
			}
			return st, errStillReading
		case deadline.Sleep(ctx, refreshPoll) != nil:
			return st, errCatchingUp
		}
	}
}

// awaitReplicas returns the members' reports once enough of them have caught up with the one that is furthest ahead now, or have
// stopped making progress.
func (s *Standby) awaitReplicas(ctx context.Context) (reports, error) {
	var timer stallTimer
	var target *Point
	for st := s.readState(); ; {
		all, progress := s.callMembers(ctx, request{}), uint64(0)
		if target == nil && st.point != nil {
			target = all.findLatest(st.point)
		}
		for _, r := range all {
			if r.IsSearching {
				progress += r.Progress
			}
		}
		isWorthWaiting := all.isWorthWaiting(s.cfg.Core.Views().Current(), all.addSmallN(st.factors)[0], target)
		if all.findDecision() != nil || timer.hasStalled(progress) || !isWorthWaiting {
			return all, nil
		}
		if deadline.Sleep(ctx, replicaPoll) != nil {
			return nil, errCatchingUp
		}
	}
}

// agreeOnPoint proposes p, unless an earlier attempt binds it to another point. If p is nil, it only completes or withdraws that attempt.
func (s *Standby) agreeOnPoint(ctx context.Context, p *Point) (*Point, error) {
	failure, round := errNoMajority, uint64(0)
	for range maxRounds {
		var b ballot
		err := s.storeVote(ctx, func(v vote) vote { // stored first, so that no ballot is used twice
			b = ballot{Round: max(round, v.Promised.Round) + 1, Node: s.cfg.Core.ID()}
			v.Promised = b
			return v
		})
		if err != nil {
			return nil, errors.Join(failure, err)
		}
		all := s.callMembers(ctx, request{Kind: kindPrepare, Ballot: b})
		if decided := all.findDecision(); decided != nil {
			return decided, nil
		}
		if all.hasMajority(func(r report) bool { return r.Vote.Promised == b }) {
			proposal := cmp.Or(all.findBindingPoint(b), p)
			failure, all = ErrUnknown, s.callMembers(ctx, request{Kind: kindAccept, Ballot: b, Point: proposal})
			if all.hasMajority(func(r report) bool { return r.Vote.Accepted == b }) {
				s.callMembers(ctx, request{Kind: kindDecide, Point: proposal})
				return proposal, nil
			}
		}
		for _, r := range all {
			round = max(round, r.Vote.Promised.Round)
		}
		if deadline.Sleep(ctx, time.Duration(s.cfg.Random()%uint64(maxRoundPause))) != nil {
			break
		}
	}
	return nil, failure
}

// finishPromotion prepares the store for a normal start.
func (s *Standby) finishPromotion(ctx context.Context, p *Point) error {
	c, err := s.cfg.Core, s.checkLayout()
	canLoad := err == nil
	if s.loader.mirror.holds(p.Position) {
		err = nil
	} else if canLoad {
		err = s.loader.reachPoint(ctx, p.Position)
	}
	hasData := err == nil
	if hasData {
		err = s.installCatalog(ctx)
	} else if !canLoad || s.mayGiveUp() {
		err = s.abandonRecords(err)
	}
	if err == nil && p.AuthRequired {
		err = c.MergeAccessTable(access.Table{}.SetByDefault())
	}
	if err == nil {
		err = s.loader.mirror.clearUndo(ctx)
	}
	if err != nil {
		return err
	}
	return s.storeFinishedVote(ctx, hasData)
}

func (s *Standby) storeFinishedVote(ctx context.Context, hasData bool) error {
	var held vote
	if m := s.loader.mirror; hasData {
		held.HasOnlyFullN, held.SmallN = m.hasOnlyFullN(m.core.Buckets(), s.defaultN()), m.collectSmallN(s.defaultN())
		held.Ranks = m.listRanks(s.checkLayout() == nil)
	}
	return s.storeVote(ctx, func(v vote) vote {
		v.Repository, v.HasData = s.cfg.Repository.String(), hasData
		v.HasOnlyFullN, v.SmallN, v.Ranks = held.HasOnlyFullN, held.SmallN, held.Ranks
		return v
	})
}

// mayGiveUp reports whether a node that cannot load the decided point should copy it from the other replicas. It ignores
// buckets with a small n, because the only replica of such a bucket could otherwise never start.
func (s *Standby) mayGiveUp() bool {
	s.failingSince = cmp.Or(s.failingSince, time.Now())
	return time.Since(s.failingSince) >= giveUpAfter &&
		s.readState().members.coversPartitions(s.loader.mirror.view, s.defaultN(), func(r report) bool { return r.Vote.HasData })
}

// abandonRecords treats the disk as rolled back. Its records are of another point, so repair would bring deleted data back from them.
func (s *Standby) abandonRecords(why error) error {
	c := s.cfg.Core
	_, isMember := c.Views().Current().Member(c.ID())
	if isEmpty, err := c.Store().Empty(); err != nil || (isEmpty && !isMember) {
		return err
	}
	s.cfg.Log.Warn("cannot load the promoted restore point: moving this node's records to quarantine, and copying from the other replicas",
		zap.Error(why))
	return c.Tracker().AdoptDirectory()
}

func (s *Standby) installCatalog(ctx context.Context) error {
	c, m := s.cfg.Core, s.loader.mirror
	buckets, badBuckets := buildBucketTable(m.catalog, s.defaultN())
	tokens, badTokens := buildAccessTable(m.catalog, time.Now())
	if err := cmp.Or(badBuckets, badTokens); err != nil {
		return err
	}
	// The standby has removed records without tombstones, so the promotion counts as a round of garbage collection. At number 0, the
	// records of an older backup, or of a late node's quarantine, would seem lost rather than deleted, and be merged back.
	numbers := make(map[uint16]uint64)
	for p, part := range m.parts {
		numbers[uint16(p)] = part.Reap + 1
	}
	return cmp.Or(c.Replica().RecoverReapNumbers(ctx, numbers), c.MergeBucketTable(buckets), c.MergeAccessTable(tokens))
}
