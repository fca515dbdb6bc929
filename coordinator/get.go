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
func (c *Coordinator) Get(ctx context.Context, g Get) (Got, error) {
	b, err := c.bucket(g.Key)
	if err != nil {
		return Got{}, asRead(err)
	}
	g.policy = b.Policy()
	if g.N != 0 { // it counts among the first n alone
		b.Widths = 0
	}
	if g.Options, err = c.resolve(g.Key, g.Options); err != nil {
		return Got{}, asRead(err)
	}
	ctx, cancel := c.within(ctx, g.Timeout)
	defer cancel()
	if g.Exact {
		got, err := c.getExactly(ctx, g, &b)
		return got, c.counted(asRead(err))
	}
	asked := g.Options
	asked.R = g.needs()
	g.inGroup = b.Homed && g.Key.Kind == 0 && g.Key != g.Key.Log()
	g.atomic = g.inGroup && readsAtomically(&b, asked)
	var got Got
	err = c.restarting(ctx, g.Key, g.N, func(p plan) error {
		if err := p.check("r", g.R); err != nil {
			return err
		}
		got, err = c.get(ctx, p.across(b.Widths), g)
		return err
	})
	return got, c.counted(asRead(err))
}

func (c *Coordinator) get(ctx context.Context, p plan, g Get) (Got, error) {
	q := query{key: g.Key, need: g.needs(), sloppy: g.Sloppy, hedge: g.Hedge, floor: g.Floor}
	if g.atomic {
		q.under = new(Under) // for the summary of the log record
	}
	differed := false
	defer func() {
		if differed {
			c.Repairs.Behind(g.Key, p.n)
		}
	}()
	for pause := 2 * time.Millisecond; ; pause *= 2 {
		found, err := c.collect(ctx, p, q)
		if err != nil {
			return Got{}, g.explained(err)
		}
		differed = differed || len(found.behind()) > 0
		if g.inGroup && !g.Sloppy && !found.merged.Clock.Dominates(g.Floor) { // the client's write may still be pending
			found, err = c.readAtHome(ctx, p, g.Key, nil)
		} else {
			found, err = c.settleRead(ctx, g.atomic, p, q, found)
		}
		if err != nil {
			return Got{}, err
		}
		got, err := c.answer(ctx, g, found)
		if err == nil && !g.Monotonic { // else some may be at work on what was found
			found.by.free()
		}
		if !errors.Is(err, errAgain) || c.sleep(ctx, pause) != nil {
			return got, err
		}
		if g.Monotonic {
			q = q.widely()
		}
		if stale, ok := errors.AsType[*StaleReapError](err); ok {
			q.reap = stale.Number
		}
	}
}

// answer turns what was found into what the client is shown.
func (c *Coordinator) answer(ctx context.Context, g Get, found findings) (Got, error) {
	if !found.merged.Clock.Dominates(g.Floor) {
		wide, reaped := c.reapedSince(ctx, g, found)
		if !reaped {
			return Got{}, errors.Join(errAgain, stale(found))
		}
		found = wide
	}
	if g.Monotonic && !found.fromHome {
		if err := tooFewKeep(found, g.needs()); err != nil {
			return Got{}, err
		}
		if err := c.anchor(ctx, g.Key, found, g.needs()); err != nil {
			return Got{}, err
		}
	}
	values, deleted := visible(g.policy, found.merged, c.Clock.Time())
	clock := found.merged.Clock
	got := Got{Deleted: deleted, Token: vclock.Token{Seen: clock, Floor: clock, Reap: reapOf(g.Sloppy, found.highest)}}
	if len(values) > 0 {
		got.ETag = kv.ETag(values)
	}
	if err := g.reserve(values); err != nil {
		return Got{}, err
	}
	for _, v := range values {
		val := Value{Version: v, Data: v.Value.Inline}
		if v.Value.External && !g.NoValues {
			var err error
			if val.Data, err = c.sharedExternal(ctx, g, found, v); err != nil {
				return Got{}, err
			}
		}
		got.Values = append(got.Values, val)
	}
	for _, id := range found.behind() {
		got.Behind = append(got.Behind, found.plan.name(id))
	}
	c.stats.behind.Add(uint64(len(got.Behind)))
	return got, nil
}

// sharedExternal fetches an external value, unless the request's room has a copy from another request.
func (c *Coordinator) sharedExternal(ctx context.Context, g Get, found findings, v kv.Version) ([]byte, error) {
	room, shares := g.Room.(SharingRoom)
	if !shares || v.Value.Length < leastShared {
		return c.external(ctx, g.Key, found, v)
	}
	return room.Share(ctx, g.Key, v, func() ([]byte, error) { return c.external(ctx, g.Key, found, v) })
}

// leastShared is the size of the smallest value that is worth sharing.
const leastShared = 128 << 10

// reserve asks for the memory of the values if some of them are to be fetched.
func (g Get) reserve(values []kv.Version) error {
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

func stale(found findings) error {
	e := found.plan.shortfall(kv.CodeStale, found.tally)
	e.R = found.tally.Need()
	e.Message = "the owners that answered are older than the context of the request: wait, or ask without the context"
	return e
}
