package coordinator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// coordinate gives the write its dot at this node and carries the record to
// the others. While req.StandInFor is not zero, this node takes that owner's
// place.
func (c *Coordinator) coordinate(ctx context.Context, pl plan, req ForwardRequest) (PutDone, error) {
	if !req.Put.Sloppy {
		if err := c.reachable(ctx, pl, req.Put); err != nil {
			c.stopwatch(pl, req.Put.Key, req.Put.W).refused(pl)
			return PutDone{}, err
		}
	}
	b, err := c.bucket(req.Put.Key)
	if err != nil {
		return PutDone{}, err
	}
	s, err := c.assignIf(ctx, pl, req.intent(pl, &b))
	if err != nil {
		return PutDone{}, err
	}
	return c.carry(ctx, pl, s)
}

// carry has the owners store what was decided.
func (c *Coordinator) carry(ctx context.Context, pl plan, s *replication) (PutDone, error) {
	if len(s.in.Ops) > 0 {
		return s.runAll(ctx, pl)
	}
	if len(s.record.Live) >= SiblingsWarn {
		c.stats.warned.Add(1)
		c.Log.Warn("a key has many siblings; its writers should read before they write",
			zap.Stringer("key", s.in.Key), zap.Int("siblings", len(s.record.Live)))
	}
	return s.run(ctx)
}

// intent is the write as this node is to give it its dot.
func (r ForwardRequest) intent(pl plan, b *bucket.Entry) intent {
	return intent{
		Put: r.Put, n: max(pl.n, pl.wide), standInFor: r.StandInFor, fresh: r.Fresh || r.Put.WriteID.IsZero(),
		policy: b.Policy(), siblings: b.MaxSiblings, widths: b.Widths,
	}
}

// assignIf gives the write its dot if its condition holds of what a quorum and
// this node have.
func (c *Coordinator) assignIf(ctx context.Context, pl plan, in intent) (*replication, error) {
	q := query{key: in.Key, need: in.before(), sloppy: in.Sloppy, floor: in.Token.Seen}
	if in.home != nil {
		q.own, q.floor, in.searched = true, nil, true
	}
	switch {
	case len(in.Ops) > 0:
		q.under = in.under()
		switch {
		case in.home != nil:
			s, err := c.assignLocally(ctx, pl, in)
			if !errors.Is(err, errUncounted) {
				return s, err
			}
			q.under.Counts = itemKinds
		case in.Premise != PremiseNone || in.seen != nil && len(in.seen.Kinds) > 0:
			q.under.Counts = itemKinds
		default:
			q.here = c.Self // which decides only if it is in good standing
		}
		return c.assignKnowing(ctx, pl, in, q)
	case !in.Condition.IsZero():
		return c.assignOnCondition(ctx, pl, in, q)
	case in.policy != bucket.LWW || !in.Overwrite || in.home != nil:
		s, err := c.assignLocally(ctx, pl, in)
		if !errors.Is(err, errUnseen) {
			return s, err
		}
	}
	// The write must replace values that another owner took a moment ago, and have a later stamp.
	// So it first asks other owners for them, as far as one can be reached.
	return c.assignKnowing(ctx, pl, in, q.search())
}

func (c *Coordinator) assignOnCondition(ctx context.Context, pl plan, in intent, q query) (*replication, error) {
	s, err := c.assignKnowing(ctx, pl, in, q)
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.Unknown || in.Sloppy {
		return s, err
	}
	// Only all owners together can say that no earlier attempt was applied, and
	// with it that this one was not.
	q.need, in.complete = All, true
	s, again := c.assignKnowing(ctx, pl, in, q.search())
	if errors.Is(again, errUnheard) {
		return nil, err
	}
	return s, again
}

// before is the count of the reads that come before the write and decide about it.
// They reflect what was written by quorums, and by the same w where that counts by
// zones: a local quorum needs no other zone.
func (p Put) before() Count {
	if p.W.byZone() {
		return p.W
	}
	return Quorum
}

// maxReapRounds bounds how often one request reads again because of rounds of
// reaping: between two rounds of a partition lie minutes.
const maxReapRounds = 3

// assignKnowing gives the write its dot with what the owners tell merged in. What
// was found before a round of reaping that this node has confirmed must not
// come back: it is then looked for again, by nodes that learn of the round first.
func (c *Coordinator) assignKnowing(ctx context.Context, pl plan, in intent, q query) (*replication, error) {
	in.searched = true
	for range maxReapRounds {
		known, err := c.collect(ctx, pl.across(in.widths), q)
		if err == nil {
			err = c.permit(ctx, &in, &known)
		}
		if err == nil {
			err = c.searchWidely(ctx, q, &known)
		}
		if err != nil {
			return nil, beforeWrite(err)
		}
		in.known = &known
		s, err := c.assignLocally(ctx, pl, in)
		stale, ok := errors.AsType[*StaleReapError](err)
		if !ok {
			return s, err
		}
		q.reap = stale.Number
	}
	return nil, &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the owners are forgetting deleted keys at this very moment: try again",
	}
}

// permit returns why the write must not go on with what is known.
func (c *Coordinator) permit(ctx context.Context, in *intent, known *findings) error {
	switch {
	case in.complete && known.tally.progress() != reached:
		return errUnheard
	case in.Premise != PremiseNone:
		return c.judge(ctx, in, known)
	case in.seen != nil:
		return in.seen.still(ctx, in.opened, known.sums())
	}
	return nil
}

var errUnheard = errors.New("not all were heard")

// search returns q as a read that takes what it can get in good time: early even if a short
// second one follows.
func (q query) search() query {
	q.hedge, q.patience = HedgeAll, func(ctx context.Context) time.Duration { return early(ctx) / 8 * 7 }
	return q
}

// searchWidely goes on where known lacks what the context of the write has seen: it
// adds what nodes beyond the first n hold, and what all of them keep for others. The
// key may have been written with a larger n, or to stand-ins.
func (c *Coordinator) searchWidely(ctx context.Context, q query, known *findings) error {
	if known.merged.Clock.Dominates(q.floor) {
		return nil
	}
	pl, err := newPlan(known.plan.view, q.key, kv.MaxN)
	if err != nil {
		return err
	}
	q.need, q.kept = One, true
	found, err := c.collect(ctx, pl, q.search())
	for _, r := range found.replies {
		r.owner = 0 // it answered for others, too
		known.replies = append(known.replies, r)
		known.merge(r)
	}
	return err
}

// reachable refuses a strict write that cannot reach its count before any
// state is sent. Only refused connections count against an owner: one that is
// merely silent may answer yet.
func (c *Coordinator) reachable(ctx context.Context, pl plan, p Put) error {
	if c.allConnected(pl) {
		return nil
	}
	t := pl.tally(p.W)
	t.Yes(c.Self)
	for _, id := range t.Owners() {
		switch {
		case id == c.Self:
		case pl.down(id):
			t.No(id, errTakenDown)
		case c.Replicas.Connected(id):
			t.Yes(id)
		}
	}
	if t.progress() == reached {
		return nil
	}
	return c.connect(ctx, pl, p.W, t)
}

// allConnected reports whether a connection to every owner that counts stands.
func (c *Coordinator) allConnected(pl plan) bool {
	for _, group := range pl.groups {
		for _, id := range group {
			if id != c.Self && (pl.down(id) || !c.Replicas.Connected(id)) {
				return false
			}
		}
	}
	return true
}

// connect waits until so many of the owners that t has not heard of can be
// reached, or cannot, as w asks for.
func (c *Coordinator) connect(ctx context.Context, pl plan, w Count, t *Tally) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	owners := t.Owners()
	calls := askAside[kv.NodeID, struct{}](c, len(owners))
	for _, id := range owners {
		if !t.Answered(id) {
			calls.ask(id, func() (struct{}, error) { return struct{}{}, c.Replicas.Reachable(ctx, id) })
		}
	}
	if err := hearOut(ctx, pl, calls, t, owners); err != nil || t.progress() == reached {
		return err
	}
	return unreachable(pl, w, t, unreachedCode(ctx))
}

func unreachable(pl plan, w Count, t *Tally, code kv.Code) error {
	e := pl.shortfall(code, t)
	e.Outcome, e.W, e.Acked = kv.NotApplied, t.Need(), nil
	if w.byZone() {
		e.Message = fmt.Sprintf("w=%v cannot be reached, nothing was written: %s; w=quorum counts all zones together", w, pl.state(t))
		return e
	}
	e.Message = fmt.Sprintf("w=%d owners cannot be reached, nothing was written: missing %s; start those nodes, or, in a bucket "+
		"without homes, lower w or let other nodes stand in with sloppy=true", e.W, names(e.Failed))
	return e
}
