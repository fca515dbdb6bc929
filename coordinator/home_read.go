package coordinator

import (
	"context"
	"errors"
	"slices"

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
	g.Floor = nil // the home has all that was ever answered
	err = c.restarting(ctx, g.Key, g.N, func(pl plan) error {
		found, err := c.readAtHome(ctx, pl.across(b.Widths), g.Key, nil)
		if err == nil {
			got, err = c.answer(ctx, g, found)
		}
		return err
	})
	return got, err
}

// readAtHome asks the home of a key for the key's own record, and for what under names.
func (c *Coordinator) readAtHome(ctx context.Context, pl plan, key kv.Key, under *Under) (findings, error) {
	e := &errand[reply]{Coordinator: c, patience: patienceWithHome, home: true}
	defer e.end()
	e.do = func(ctx context.Context, pl plan, to kv.NodeID, _ kv.WriteID, t Trip, done func(reply, error)) {
		c.exactAt(ctx, pl, to, ExactRequest{FetchRequest{Key: key, Under: under}, t}, func(got FetchReply, err error) {
			done(reply{FetchReply: got, from: to, owner: to}, err)
		})
	}
	r, err := e.run(ctx, pl)
	if err != nil {
		return findings{}, err
	}
	found := findings{plan: pl.only(r.from), replies: []reply{r}, fromHome: true}
	if found.tally = found.plan.tally(One); under != nil {
		found.items = under.Items
	}
	found.merge(r)
	c.hearAll(found.replies)
	return found, nil
}

// readsAtomically reports whether a read with the count r must show all of a step or nothing of it.
func readsAtomically(b *bucket.Entry, o Options) bool {
	return b.Homed && !o.own && !o.Sloppy && !o.R.byZone() && o.R.meets(Quorum, o.N)
}

// settleRead returns what a read has found, unless it must be atomic and a step was in flight. Then it reads the same at the home.
func (c *Coordinator) settleRead(ctx context.Context, atomic bool, p plan, q query, found findings) (findings, error) {
	if !atomic || found.isSettled(q.key) {
		return found, nil
	}
	atHome, err := c.readAtHome(ctx, p, q.key, q.under.asked(true))
	e, _ := errors.AsType[*kv.Error](err)
	// A home of release 0.3 returns no items. While one exists, steps are acknowledged only after a quorum has applied
	// them, so the quorum's result is not stale. A home with a full disk cannot take over.
	if err == nil && atHome.replies[0].Under == nil || e != nil && e.Code == kv.CodeDiskFull && found.showsQuietLog() {
		return found, nil
	}
	return atHome, err
}

// showsQuietLog reports whether all replies have the same log record, without a pending write of the key. Every
// acknowledged write was then on a quorum before any of the replicas was read, so the merged replies are not stale.
func (f *findings) showsQuietLog() bool {
	var logs []kv.Record
	for i := range f.replies {
		if r := &f.replies[i]; r.err == nil && r.Under != nil {
			log, ok := r.Under.logSummary(len(f.items))
			if !ok || len(log.Pending()) > 0 {
				return false
			}
			logs = append(logs, log)
		}
	}
	return !slices.ContainsFunc(logs, func(log kv.Record) bool { return kv.CompareVersions(log, logs[0]) != 0 })
}

// isSettled reports whether the replies show one committed state of a key: they agree on the log record, the data and
// the reap number, and the log record lists no write of the key.
func (f *findings) isSettled(key kv.Key) bool {
	var first *reply
	for i := range f.replies {
		r := &f.replies[i]
		if r.err != nil || r.Under == nil {
			continue
		}
		log, ok := r.Under.logSummary(len(f.items))
		if !ok { // only the value in the log record was read, or the replica runs release 0.3
			return key != key.Log() || !f.merged.HasPendingFor(key) || len(f.items)+len(r.Under.Pages) == 0 && f.merged.Shows(0)
		}
		if first == nil {
			first = r
		}
		if len(log.Pending()) > 0 || r != first && !r.showsSameAs(first) {
			return false
		}
	}
	return true
}

func (r *reply) showsSameAs(o *reply) bool {
	return r.Reap == o.Reap && sameRecord(r.Record, o.Record) && r.Under.sameAs(o.Under)
}

// WantsLogSummary reports whether a replica adds [kv.LogSummary] to the items of its reply, if the bucket has homes.
// It does unless the request only reads the value in a log record, or comes from the home.
func (r FetchRequest) WantsLogSummary() bool {
	u := r.Under
	if u == nil || r.Home != 0 || u.ByHome {
		return false
	}
	return r.Key != r.Key.Log() || len(u.Items)+len(u.Ranges) > 0 || u.Scores != nil || len(u.Counts) > 0 && !u.IfNone
}

// logSummary returns the summary that follows the asked items.
func (f *Found) logSummary(asked int) (summary kv.Record, ok bool) {
	if len(f.Items) != asked+1 {
		return summary, false
	}
	return f.Items[asked], true
}

// sameAs reports whether two replicas returned the same data. Where one cut a list short, the rest of the other is ignored.
func (f *Found) sameAs(o *Found) bool {
	sameCount := func(a, b ItemCount) bool { return !a.Known || !b.Known || a.Alike(b.Items) }
	samePage := func(a, b Page) bool {
		return samePrefix(a.Names, b.Names, a.More, b.More) &&
			slices.EqualFunc(a.Records[:min(len(a.Records), len(b.Records))], b.Records[:min(len(a.Records), len(b.Records))], sameRecord)
	}
	return slices.EqualFunc(f.Items, o.Items, sameRecord) && slices.EqualFunc(f.Pages, o.Pages, samePage) &&
		slices.EqualFunc(f.Counts, o.Counts, sameCount) && samePrefix(f.Places, o.Places, f.MorePlaces, o.MorePlaces)
}

func sameRecord(a, b kv.Record) bool { return a.Covers(b) && b.Covers(a) }

func samePrefix[T comparable](a, b []T, moreA, moreB bool) bool {
	if len(a) > len(b) {
		a, b, moreA = b, a, moreB
	}
	return (len(a) == len(b) || moreA) && slices.Equal(a, b[:len(a)])
}

func (c *Coordinator) exactAt(ctx context.Context, pl plan, to kv.NodeID, req ExactRequest, done func(FetchReply, error)) {
	if to == c.Self {
		done(c.exactHere(ctx, pl, req.Key, req.Under))
		return
	}
	sendOff(pl, func(f Fence, done func(FetchReply, error)) {
		req.Fence = f
		c.Replicas.Exact(ctx, to, req, done)
	}, done)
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
	return callHome(ctx, c, to, func(done func(FetchReply, error)) { c.exactAt(ctx, pl.across(b.Widths), to, req, done) })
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
