package coordinator

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Get reads a key from r of its n owners and returns the merge of what they
// hold: every value that no other has replaced. The error is a [kv.Error];
// a key without a value is not an error.
func (c *Reader) Get(ctx context.Context, g Get) (Got, error) {
	b, err := c.BucketOf(g.Key)
	if err != nil {
		return Got{}, WithoutOutcome(err)
	}
	g.policy = b.Policy()
	if g.N != 0 { // it counts among the first n alone
		b.Widths = 0
	}
	if g.Options, err = c.ResolveOptions(g.Key, g.Options); err != nil {
		return Got{}, WithoutOutcome(err)
	}
	ctx, cancel := c.WithTimeout(ctx, g.Timeout)
	defer cancel()
	if g.Exact {
		got, err := c.getExactly(ctx, g, &b)
		return got, c.CountFailure(WithoutOutcome(err))
	}
	asked := g.Options
	asked.R = g.requiredCount()
	g.inGroup = b.Homed && g.Key.Kind == 0 && g.Key != g.Key.Log()
	g.atomic = g.inGroup && ReadsAtomically(&b, asked)
	var got Got
	err = c.RunWithPlan(ctx, g.Key, g.N, func(p Plan) error {
		if err := p.CheckCount("r", g.R); err != nil {
			return err
		}
		got, err = c.getWithPlan(ctx, p.WithWidths(b.Widths), g)
		return err
	})
	return got, c.CountFailure(WithoutOutcome(err))
}

func (c *Reader) getWithPlan(ctx context.Context, p Plan, g Get) (Got, error) {
	q := ReadRequest{Key: g.Key, Need: g.requiredCount(), Sloppy: g.Sloppy, Hedge: g.Hedge, Floor: g.Floor}
	if g.atomic {
		q.Under = new(Under) // for the summary of the log record
	}
	differed := false
	defer func() {
		if differed {
			c.Repairs.Behind(g.Key, p.N)
		}
	}()
	for pause := 2 * time.Millisecond; ; pause *= 2 {
		found, err := c.Collect(ctx, p, q)
		if err != nil {
			return Got{}, g.explainError(err)
		}
		differed = differed || len(found.StaleOwners()) > 0
		if g.inGroup && !g.Sloppy && !found.Merged.Clock.Dominates(g.Floor) { // the client's write may still be pending
			found, err = c.askHome(ctx, p, g.Key, nil)
		} else {
			found, err = c.settleRead(ctx, g.atomic, p, q, found)
		}
		if err != nil {
			return Got{}, err
		}
		got, err := c.buildGot(ctx, g, found)
		if err == nil && !g.Monotonic { // else some may be at work on what was found
			found.release()
		}
		if !errors.Is(err, ErrReadAgain) || c.Sleep(ctx, pause) != nil {
			return got, err
		}
		if g.Monotonic {
			q = q.toAllOwners()
		}
		if stale, ok := errors.AsType[*StaleReapError](err); ok {
			q.Reap = stale.Number
		}
	}
}

// buildGot turns what was found into what the client is shown.
func (c *Reader) buildGot(ctx context.Context, g Get, found ReadResult) (Got, error) {
	if !found.Merged.Clock.Dominates(g.Floor) {
		wide, reaped := c.confirmReaped(ctx, g, found)
		if !reaped {
			return Got{}, errors.Join(ErrReadAgain, staleError(found))
		}
		found = wide
	}
	if g.Monotonic && !found.FromHome {
		if err := checkEnoughKeepers(found, g.requiredCount()); err != nil {
			return Got{}, err
		}
		if err := c.writeBack(ctx, g.Key, found, g.requiredCount()); err != nil {
			return Got{}, err
		}
	}
	values, deleted := Visible(g.policy, found.Merged, c.Clock.Time())
	clock := found.Merged.Clock
	got := Got{Deleted: deleted, Token: vclock.Token{Seen: clock, Floor: clock, Reap: TokenReap(g.Sloppy, found.maxReap)}}
	if len(values) > 0 {
		got.ETag = kv.ETag(values)
	}
	if err := g.reserveMemory(values); err != nil {
		return Got{}, err
	}
	for _, v := range values {
		val := Value{Version: v, Data: v.Value.Inline}
		if v.Value.External && !g.NoValues {
			var err error
			if val.Data, err = c.fetchShared(ctx, g, found, v); err != nil {
				return Got{}, err
			}
		}
		got.Values = append(got.Values, val)
	}
	for _, id := range found.StaleOwners() {
		got.Behind = append(got.Behind, found.Plan.NodeName(id))
	}
	c.Counters.Behind.Add(uint64(len(got.Behind)))
	return got, nil
}

// fetchShared fetches an external value, unless the request's room has a copy from another request.
func (c *Reader) fetchShared(ctx context.Context, g Get, found ReadResult, v kv.Version) ([]byte, error) {
	room, shares := g.Room.(SharingRoom)
	if !shares || v.Value.Length < leastShared {
		return c.fetchExternal(ctx, g.Key, found, v)
	}
	return room.Share(ctx, g.Key, v, func() ([]byte, error) { return c.fetchExternal(ctx, g.Key, found, v) })
}

// leastShared is the size of the smallest value that is worth sharing.
const leastShared = 128 << 10

// reserveMemory asks for the memory of the values if some of them are to be fetched.
func (g Get) reserveMemory(values []kv.Version) error {
	if g.Room == nil || g.NoValues {
		return nil
	}
	if !slices.ContainsFunc(values, func(v kv.Version) bool { return v.Value.External }) {
		return nil
	}
	var bytes uint64
	for _, v := range values {
		bytes += v.Value.Length
	}
	return g.Room.Reserve(int(bytes))
}

func staleError(found ReadResult) error {
	e := found.Plan.ShortfallError(kv.CodeStale, found.Tally)
	e.R = found.Tally.Need()
	e.Message = "the owners that answered are older than the context of the request: wait, or ask without the context"
	return e
}
