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
	return r.FetchRequest.Append(wire.AppendBytes(dst, r.Trip.appendTo(nil)))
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
func (c *Reader) getExactly(ctx context.Context, g Get, b *bucket.Entry) (got Got, err error) {
	if !b.Homed {
		return got, BadRequest("exact=true asks the home of the key, and bucket %s has none: starling bucket set %s --home",
			g.Key.Bucket, g.Key.Bucket)
	}
	g.Floor = nil // the home has all that was ever answered
	err = c.RunWithPlan(ctx, g.Key, g.N, func(pl Plan) error {
		found, err := c.askHome(ctx, pl.WithWidths(b.Widths), g.Key, nil)
		if err == nil {
			got, err = c.buildGot(ctx, g, found)
		}
		return err
	})
	return got, err
}

// readAtHome asks the home of a key for the key's own record, and for what under names.
func (c *Sequencer) readAtHome(ctx context.Context, pl Plan, key kv.Key, under *Under) (ReadResult, error) {
	e := &homeCall[Reply]{Sequencer: c, delay: HomeDelay, home: true}
	defer e.releaseID()
	e.send = func(ctx context.Context, pl Plan, to kv.NodeID, _ kv.WriteID, t Trip, done func(Reply, error)) {
		req := ExactRequest{FetchRequest: FetchRequest{Key: key, Under: under}, Trip: t}
		c.sendExact(ctx, pl, to, req, func(got FetchReply, err error) {
			done(Reply{FetchReply: got, From: to, Owner: to}, err)
		})
	}
	r, err := e.run(ctx, pl)
	if err != nil {
		return ReadResult{}, err
	}
	found := ReadResult{Plan: pl.RestrictTo(r.From), Replies: []Reply{r}, FromHome: true}
	if found.Tally = found.Plan.NewTally(One); under != nil {
		found.Items = under.Items
	}
	found.Merge(r)
	c.ObserveClocks(found.Replies)
	return found, nil
}

// ReadsAtomically reports whether a read with the count r must show all of a step or nothing of it.
func ReadsAtomically(b *bucket.Entry, o Options) bool {
	return b.Homed && !o.LocalOnly && !o.Sloppy && !o.R.ByZone() && o.R.Overlaps(Quorum, o.N)
}

// settleRead returns what a read has found, unless it must be atomic and a step was in flight. Then it reads the same at the home.
func (c *Reader) settleRead(ctx context.Context, atomic bool, p Plan, q ReadRequest, found ReadResult) (ReadResult, error) {
	if !atomic || found.IsSettled(q.Key) {
		return found, nil
	}
	atHome, err := c.askHome(ctx, p, q.Key, q.Under.ForNode(true))
	e, _ := errors.AsType[*kv.Error](err)
	// A home of release 0.3 returns no items. While one exists, steps are acknowledged only after a quorum has applied
	// them, so the quorum's result is not stale. A home with a full disk cannot take over.
	if err == nil && atHome.Replies[0].Under == nil || e != nil && e.Code == kv.CodeDiskFull && found.showsQuietLog() {
		return found, nil
	}
	return atHome, err
}

// showsQuietLog reports whether all replies have the same log record, without a pending write of the key. Every
// acknowledged write was then on a quorum before any of the replicas was read, so the merged replies are not stale.
func (f *ReadResult) showsQuietLog() bool {
	var logs []kv.Record
	for i := range f.Replies {
		if r := &f.Replies[i]; r.Err == nil && r.Under != nil {
			log, ok := r.Under.LogSummary(len(f.Items))
			if !ok || len(log.Pending()) > 0 {
				return false
			}
			logs = append(logs, log)
		}
	}
	return !slices.ContainsFunc(logs, func(log kv.Record) bool { return kv.CompareVersions(log, logs[0]) != 0 })
}

// IsSettled reports whether the replies show one committed state of a key: they agree on the log record, the data and
// the reap number, and the log record lists no write of the key.
func (f *ReadResult) IsSettled(key kv.Key) bool {
	var first *Reply
	for i := range f.Replies {
		r := &f.Replies[i]
		if r.Err != nil || r.Under == nil {
			continue
		}
		log, ok := r.Under.LogSummary(len(f.Items))
		if !ok { // only the value in the log record was read, or the replica runs release 0.3
			return key != key.Log() || !f.Merged.HasPendingFor(key) || len(f.Items)+len(r.Under.Pages) == 0 && f.Merged.Shows(0)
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

func (r *Reply) showsSameAs(o *Reply) bool {
	return r.Reap == o.Reap && SameRecord(r.Record, o.Record) && r.Under.HasSameData(o.Under)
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

// LogSummary returns the summary that follows the asked items.
func (f *Found) LogSummary(asked int) (summary kv.Record, ok bool) {
	if len(f.Items) != asked+1 {
		return summary, false
	}
	return f.Items[asked], true
}

// HasSameData reports whether two replicas returned the same data. Where one cut a list short, the rest of the other is ignored.
func (f *Found) HasSameData(o *Found) bool {
	sameCount := func(a, b ItemCount) bool { return !a.Known || !b.Known || a.Alike(b.Items) }
	samePage := func(a, b Page) bool {
		return samePrefix(a.Names, b.Names, a.More, b.More) &&
			slices.EqualFunc(a.Records[:min(len(a.Records), len(b.Records))], b.Records[:min(len(a.Records), len(b.Records))], SameRecord)
	}
	return slices.EqualFunc(f.Items, o.Items, SameRecord) && slices.EqualFunc(f.Pages, o.Pages, samePage) &&
		slices.EqualFunc(f.Counts, o.Counts, sameCount) && samePrefix(f.Places, o.Places, f.MorePlaces, o.MorePlaces)
}

func SameRecord(a, b kv.Record) bool { return a.Covers(b) && b.Covers(a) }

func samePrefix[T comparable](a, b []T, moreA, moreB bool) bool {
	if len(a) > len(b) {
		a, b, moreA = b, a, moreB
	}
	return (len(a) == len(b) || moreA) && slices.Equal(a, b[:len(a)])
}

func (c *Sequencer) sendExact(ctx context.Context, pl Plan, to kv.NodeID, req ExactRequest, done func(FetchReply, error)) {
	if to == c.Self {
		done(c.serveExact(ctx, pl, req.Key, req.Under))
		return
	}
	CallAsync(pl, func(f Fence, done func(FetchReply, error)) {
		req.Fence = f
		c.Replicas.Exact(ctx, to, req, done)
	}, done)
}

// Exactly reads a key for another node, as its home.
func (c *Sequencer) Exactly(ctx context.Context, req ExactRequest) (got FetchReply, err error) {
	v := c.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return got, &StaleViewError{View: v}
	}
	b, err := c.BucketOf(req.Key)
	if err != nil {
		return got, err
	}
	pl, err := NewPlan(v, req.Key, b.Wide(c.Defaults.N))
	if err != nil {
		return got, err
	}
	if !pl.Owns(c.Self) {
		return got, ErrNotOwner
	}
	ctx, cancel := c.WithTimeout(ctx, ReplyTimeout(ctx))
	defer cancel()
	to := c.chooseHome(pl, &req.Trip)
	return callHome(ctx, c, to, func(done func(FetchReply, error)) { c.sendExact(ctx, pl.WithWidths(b.Widths), to, req, done) })
}

// readItems returns the records of items straight from the store. ok is false if a look must tell: no home decides, a value
// is outside of its record, or the disk may have lost a record.
func (d *decision) readItems(items []Item) (records []kv.Record, ok bool) {
	if d == nil {
		return nil, false
	}
	records = make([]kv.Record, len(items))
	for i, item := range items {
		if records[i], ok = d.Local.Item(kv.Slot{Partition: uint16(d.pl.Partition), Key: item.Of(d.key)}); !ok || records[i].Outside() {
			return nil, false
		}
	}
	return records, true
}
