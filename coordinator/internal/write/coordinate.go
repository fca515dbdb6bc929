package write

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Coordinate gives the write its dot at this node and carries the record to
// the others. While req.StandInFor is not zero, this node takes that owner's
// place.
func (c *Writer) Coordinate(ctx context.Context, pl quorum.Plan, req message.ForwardRequest) (message.PutDone, error) {
	if !req.Put.Sloppy {
		if err := c.CheckReachable(ctx, pl, req.Put); err != nil {
			c.startStopwatch(pl, req.Put.Key, req.Put.W).noteRefused(pl)
			return message.PutDone{}, err
		}
	}
	b, err := c.BucketOf(req.Put.Key)
	if err != nil {
		return message.PutDone{}, err
	}
	s, err := c.AssignIf(ctx, pl, NewRequest(req, pl, &b))
	if err != nil {
		return message.PutDone{}, err
	}
	return c.Replicate(ctx, pl, s)
}

// Replicate has the owners store what was decided.
func (c *Writer) Replicate(ctx context.Context, pl quorum.Plan, s *Replication) (message.PutDone, error) {
	if len(s.Request.Ops) > 0 {
		return s.RunEdit(ctx, pl)
	}
	if len(s.record.Live) >= message.SiblingsWarn {
		c.Counters.ManySiblings.Add(1)
		c.Log.Warn("a key has many siblings; its writers should read before they write",
			zap.Stringer("key", s.Request.Key), zap.Int("siblings", len(s.record.Live)))
	}
	return s.Run(ctx)
}

// AssignIf gives the write its dot if its condition holds of what a quorum and
// this node have.
func (c *Writer) AssignIf(ctx context.Context, pl quorum.Plan, in Request) (*Replication, error) {
	q := read.Request{Key: in.Key, Need: in.PreReadCount(), Sloppy: in.Sloppy, Floor: in.Token.Seen}
	if in.Home != nil {
		q.LocalOnly, q.Floor, in.Searched = true, nil, true
	}
	switch {
	case len(in.Ops) > 0:
		q.Under = in.ItemsToRead()
		switch {
		case in.Home != nil:
			s, err := c.assignLocally(ctx, pl, in)
			if !errors.Is(err, ErrKindsUnknown) {
				return s, err
			}
			q.Under.Counts = message.ItemKinds
		case in.Premise != message.PremiseNone || in.Seen != nil && len(in.Seen.Kinds) > 0:
			q.Under.Counts = message.ItemKinds
		default:
			q.CountSelf = c.Self // which decides only if it is in good standing
		}
		return c.AssignAfterRead(ctx, pl, in, q)
	case !in.Condition.IsZero():
		return c.assignOnCondition(ctx, pl, in, q)
	case in.policy != bucket.LWW || !in.Overwrite || in.Home != nil:
		s, err := c.assignLocally(ctx, pl, in)
		if !errors.Is(err, errUnseen) {
			return s, err
		}
	}
	// The write must replace values that another owner took a moment ago, and have a later stamp.
	// So it first asks other owners for them, as far as one can be reached.
	return c.AssignAfterRead(ctx, pl, in, q.BestEffort())
}

func (c *Writer) assignOnCondition(ctx context.Context, pl quorum.Plan, in Request, q read.Request) (*Replication, error) {
	s, err := c.AssignAfterRead(ctx, pl, in, q)
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.Unknown || in.Sloppy {
		return s, err
	}
	// Only all owners together can say that no earlier attempt was applied, and
	// with it that this one was not.
	q.Need, in.HeardAll = quorum.All, true
	s, again := c.AssignAfterRead(ctx, pl, in, q.BestEffort())
	if errors.Is(again, errIncompleteRead) {
		return nil, err
	}
	return s, again
}

// maxReapRounds bounds how often one request reads again because of rounds of
// reaping: between two rounds of a partition lie minutes.
const maxReapRounds = 3

// AssignAfterRead gives the write its dot with what the owners tell merged in. What
// was found before a round of reaping that this node has confirmed must not
// come back: it is then looked for again, by nodes that learn of the round first.
func (c *Writer) AssignAfterRead(ctx context.Context, pl quorum.Plan, in Request, q read.Request) (*Replication, error) {
	in.Searched = true
	for range maxReapRounds {
		known, err := c.Collect(ctx, pl.WithWidths(in.widths), q)
		if err == nil {
			err = c.checkPreconditions(ctx, &in, &known)
		}
		if err == nil {
			err = c.searchWidely(ctx, q, &known)
		}
		if err != nil {
			return nil, message.NotStarted(err)
		}
		in.Known = &known
		s, err := c.assignLocally(ctx, pl, in)
		stale, ok := errors.AsType[*message.StaleReapError](err)
		if !ok {
			return s, err
		}
		q.Reap = stale.Number
	}
	return nil, &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the owners are forgetting deleted keys at this very moment: try again",
	}
}

// checkPreconditions returns why the write must not go on with what is known.
func (c *Writer) checkPreconditions(ctx context.Context, in *Request, known *read.Result) error {
	switch {
	case in.HeardAll && known.Tally.Progress() != quorum.Reached:
		return errIncompleteRead
	case in.Premise != message.PremiseNone:
		return c.checkPremise(ctx, in, known)
	case in.Seen != nil:
		return in.Seen.CheckKinds(ctx, in.OpenedSums, known.ItemSums())
	}
	return nil
}

var errIncompleteRead = errors.New("not all were heard")

// searchWidely goes on where known lacks what the context of the write has seen: it
// adds what nodes beyond the first n hold, and what all of them keep for others. The
// key may have been written with a larger n, or to stand-ins.
func (c *Writer) searchWidely(ctx context.Context, q read.Request, known *read.Result) error {
	if known.Merged.Clock.Dominates(q.Floor) {
		return nil
	}
	pl, err := quorum.NewPlan(known.Plan.View, q.Key, kv.MaxN)
	if err != nil {
		return err
	}
	q.Need, q.WithHints = quorum.One, true
	found, err := c.Collect(ctx, pl, q.BestEffort())
	for _, r := range found.Replies {
		r.Owner = 0 // it answered for others, too
		known.Replies = append(known.Replies, r)
		known.Merge(r)
	}
	return err
}

// CheckReachable refuses a strict write that cannot reach its count before any
// state is sent. Only refused connections count against an owner: one that is
// merely silent may answer yet.
func (c *Writer) CheckReachable(ctx context.Context, pl quorum.Plan, p message.Put) error {
	if c.AllConnected(pl) {
		return nil
	}
	t := pl.NewTally(p.W)
	t.Yes(c.Self)
	for _, id := range t.Owners() {
		switch {
		case id == c.Self:
		case pl.IsDown(id):
			t.No(id, quorum.ErrTakenDown)
		case c.Replicas.Connected(id):
			t.Yes(id)
		}
	}
	if t.Progress() == quorum.Reached {
		return nil
	}
	return c.awaitConnections(ctx, pl, p.W, t)
}

// AllConnected reports whether a connection to every owner that counts stands.
func (c *Writer) AllConnected(pl quorum.Plan) bool {
	for _, group := range pl.Groups {
		for _, id := range group {
			if id != c.Self && (pl.IsDown(id) || !c.Replicas.Connected(id)) {
				return false
			}
		}
	}
	return true
}

// awaitConnections waits until so many of the owners that t has not heard of can be
// reached, or cannot, as w asks for.
func (c *Writer) awaitConnections(ctx context.Context, pl quorum.Plan, w quorum.Count, t *quorum.Tally) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	owners := t.Owners()
	calls := fanout.NewCalls[kv.NodeID, struct{}](c.Pool, len(owners))
	for _, id := range owners {
		if !t.Answered(id) {
			calls.Go(id, func() (struct{}, error) { return struct{}{}, c.Replicas.Reachable(ctx, id) })
		}
	}
	if err := fanout.AwaitTally(ctx, pl, calls, t, owners); err != nil || t.Progress() == quorum.Reached {
		return err
	}
	return unreachableError(pl, w, t, message.ShortfallCode(ctx))
}

func unreachableError(pl quorum.Plan, w quorum.Count, t *quorum.Tally, code kv.Code) error {
	e := pl.ShortfallError(code, t)
	e.Outcome, e.W, e.Acked = kv.NotApplied, t.Need(), nil
	if w.ByZone() {
		e.Message = fmt.Sprintf("w=%v cannot be reached, nothing was written: %s; w=quorum counts all zones together", w, pl.DescribeTally(t))
		return e
	}
	e.Message = fmt.Sprintf("w=%d owners cannot be reached, nothing was written: missing %s; start those nodes, or, in a bucket "+
		"without homes, lower w or let other nodes stand in with sloppy=true", e.W, quorum.FormatFailures(e.Failed))
	return e
}

// checkPremise notes the kinds that stand under the key before an edit, and returns the refusal if
// its premise does not hold of them.
func (c *Writer) checkPremise(ctx context.Context, in *Request, found *read.Result) error {
	if err := c.FillKinds(ctx, in.readOptions(), in.Key, found); err != nil {
		return err
	}
	if in.Home != nil && !in.Home.HoldsLock() && (len(found.Kinds) == 0 || in.Premise == message.PremiseSome) {
		return ErrNeedsLock // another request may bring another kind, or take the last item away
	}
	return in.Premise.Judge(in.Key, in.Ops[0].Item.Kind, found.Kinds)
}
