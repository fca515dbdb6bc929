package write

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Coordinate gives a write its dot at this node, and replicates the record. If req.StandInFor is not zero, this node
// acts as a fallback for that replica.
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

// Replicate waits until enough replicas have stored a write that has its dot, and returns the reply.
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

// AssignIf gives a write its dot, provided that its condition holds. It first reads a quorum if the write depends on
// more than the local record.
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
			q.CountSelf = c.Self // the store checks that this node is in sync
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
	// The write must replace values that another replica accepted a moment ago, and have a later stamp. So it first
	// reads the replicas that it can reach.
	return c.AssignAfterRead(ctx, pl, in, q.BestEffort())
}

func (c *Writer) assignOnCondition(ctx context.Context, pl quorum.Plan, in Request, q read.Request) (*Replication, error) {
	s, err := c.AssignAfterRead(ctx, pl, in, q)
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.Unknown || in.Sloppy {
		return s, err
	}
	// Only a read of all replicas proves that no earlier attempt was applied, and so allows the outcome not_applied.
	q.Need, in.HeardAll = quorum.All, true
	s, again := c.AssignAfterRead(ctx, pl, in, q.BestEffort())
	if errors.Is(again, errIncompleteRead) {
		return nil, err
	}
	return s, again
}

// maxReapRounds bounds how often one request reads again because of garbage collection. The rounds of a partition are
// minutes apart.
const maxReapRounds = 3

// AssignAfterRead reads the replicas, merges their records into the local one, and gives the write its dot. If this
// node has confirmed a round of garbage collection since the read, the merge could bring back deleted data. The read is
// then repeated, and makes the replicas learn of the round first.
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

// checkPreconditions returns an error if the write must not go ahead, given the result of its read.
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

// searchWidely extends known if it lacks writes that the client's token covers. It also reads the nodes beyond the
// first n, and the hints on all nodes, because the key may have been written with a larger n or to fallback nodes.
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
		r.Owner = 0 // the reply includes hints for other replicas
		known.Replies = append(known.Replies, r)
		known.Merge(r)
	}
	return err
}

// CheckReachable refuses a strict write that cannot reach w replicas, before anything is sent. Only a failed connection
// counts against a replica: one that is merely silent may still reply.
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

// AllConnected reports whether this node is connected to every replica that counts.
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

// awaitConnections dials the replicas that t has not counted yet. It returns nil once enough are connected to satisfy
// w, and an error if that becomes impossible.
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

// checkPremise determines which kinds of data the key holds, and returns an error if the edit's precondition does not
// hold for them.
func (c *Writer) checkPremise(ctx context.Context, in *Request, found *read.Result) error {
	if err := c.FillKinds(ctx, in.readOptions(), in.Key, found); err != nil {
		return err
	}
	if in.Home != nil && !in.Home.HoldsLock() && (len(found.Kinds) == 0 || in.Premise == message.PremiseSome) {
		return ErrNeedsLock // a concurrent request may add another kind, or remove the last item
	}
	return in.Premise.Judge(in.Key, in.Ops[0].Item.Kind, found.Kinds)
}
