package coordinator

import (
	"context"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// ExactRequest asks the home of a key for its record, which no later answer contradicts.
type ExactRequest struct {
	FetchRequest

	Trip Trip
}

// Append appends the encoding of r.
func (r ExactRequest) Append(dst []byte) []byte {
	return r.FetchRequest.Append(wire.AppendBytes(dst, r.Trip.append(nil)))
}

// DecodeExactRequest reads what [ExactRequest.Append] writes.
func DecodeExactRequest(b []byte) (r ExactRequest, err error) {
	rd := wire.NewReader(b)
	trip := wire.NewReader(rd.Bytes(maxTextBytes))
	if t := readTrip(trip); t != nil && trip.Close() == nil {
		r.Trip = *t
	} else {
		rd.Fail(wire.ErrBadValue)
	}
	if err = rd.Err(); err == nil {
		r.FetchRequest, err = DecodeFetchRequest(rd.Rest())
	}
	return r, err
}

// getExactly is Get by the home of the key.
func (c *Coordinator) getExactly(ctx context.Context, g Get, b *bucket.Entry) (got Got, err error) {
	if !b.Homed {
		return got, badRequest("exact=true asks the home of the key, and bucket %s has none: starling bucket set %s --home",
			g.Key.Bucket, g.Key.Bucket)
	}
	e := &errand[reply]{Coordinator: c, patience: patienceWithHome, home: true}
	defer e.end()
	e.do = func(ctx context.Context, pl plan, to kv.NodeID, _ kv.WriteID, t Trip, done func(reply, error)) {
		c.exactAt(ctx, pl, to, ExactRequest{FetchRequest{Key: g.Key}, t}, func(got FetchReply, err error) {
			done(reply{FetchReply: got, from: to, owner: to}, err)
		})
	}
	g.Floor = nil // the home has all that was ever answered
	err = c.restarting(ctx, g.Key, g.N, func(pl plan) error {
		r, err := e.run(ctx, pl.across(b.Widths))
		if err != nil {
			return err
		}
		found := findings{plan: pl.only(r.from), replies: []reply{r}}
		found.merge(r)
		got, err = c.answer(ctx, g, found)
		return err
	})
	return got, err
}

func (c *Coordinator) exactAt(ctx context.Context, pl plan, to kv.NodeID, req ExactRequest, done func(FetchReply, error)) {
	if to == c.Self {
		done(c.exactHere(ctx, pl, req.Key))
		return
	}
	sendOff(pl, func(f Fence, done func(FetchReply, error)) {
		req.Fence = f
		c.Replicas.Exact(ctx, to, req, done)
	}, done)
}

// exactHere reads a key as its home. All that was stored before is with a quorum.
func (c *Coordinator) exactHere(ctx context.Context, pl plan, key kv.Key) (got FetchReply, err error) {
	err = c.atHome(ctx, pl, key, true, func(d *decision) error {
		found, err := d.collect(ctx, pl, query{key: key, own: true})
		if err != nil {
			return beforeWrite(err)
		}
		got = found.replies[0].FetchReply
		return d.confirm(ctx)
	})
	return got, err
}

// Exactly reads a key for another node, as its home.
func (c *Coordinator) Exactly(ctx context.Context, req ExactRequest) (got FetchReply, err error) {
	v := c.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return got, &StaleViewError{View: v}
	}
	b, err := c.bucket(req.Key)
	if err != nil {
		return got, err
	}
	pl, err := newPlan(v, req.Key, b.Wide(c.Defaults.N))
	if err != nil {
		return got, err
	}
	if !pl.owns(c.Self) {
		return got, ErrNotOwner
	}
	ctx, cancel := c.within(ctx, beforeDeadline(ctx))
	defer cancel()
	to := c.homeOf(pl, &req.Trip)
	return awaited(func(done func(FetchReply, error)) { c.exactAt(ctx, pl.across(b.Widths), to, req, done) })
}

// items returns the records of items straight from the store. ok is false if a look must tell: no home decides, a value
// is outside of its record, or the disk may have lost a record.
func (d *decision) items(items []Item) (records []kv.Record, ok bool) {
	if d == nil {
		return nil, false
	}
	records = make([]kv.Record, len(items))
	for i, item := range items {
		if records[i], ok = d.Local.Item(kv.Slot{Partition: uint16(d.pl.partition), Key: item.Of(d.key)}); !ok || records[i].Outside() {
			return nil, false
		}
	}
	return records, true
}
