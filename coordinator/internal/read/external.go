package read

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// ErrValueReplaced means that a large value could not be copied, because the record that referred to it is out of date.
var ErrValueReplaced = errors.New("a later write has replaced the value")

var (
	errBadValue = errors.New("the value does not match its checksum")
	errExcluded = errors.New("it was left out, because it has just been slow to reply")
)

// Source is a node from which to fetch a large value that is stored outside its record.
type Source struct {
	ID       kv.NodeID
	fallback bool
	isHolder bool // it has replied with the value's version
}

// valueFetch tracks the sources of one large value, which are called one after another.
type valueFetch struct {
	*fanout.Calls[Source, []byte]

	sources []Source
	asked   []kv.NodeID
	tally   *quorum.Tally
	fetch   func(Source) ([]byte, error)
	// recheck fires a while after every holder has failed. A write has then probably replaced the value, and the read must not wait
	// for a replica that has never replied.
	recheck <-chan time.Time
}

func (f *valueFetch) callNext() {
	if len(f.asked) < len(f.sources) {
		from := f.sources[len(f.asked)]
		f.Go(from, func() ([]byte, error) { return f.fetch(from) })
		f.asked = append(f.asked, from.ID)
	}
}

// handleFailure calls the next source in place of one that has failed.
func (f *valueFetch) handleFailure(from Source, err error, roundTrip time.Duration) {
	f.tally.No(from.ID, err)
	f.Open--
	f.callNext()
	if from.isHolder && !slices.ContainsFunc(f.sources, func(s Source) bool { return s.isHolder && !f.tally.HasReplied(s.ID) }) {
		f.recheck = time.After(fanout.HedgeCap + roundTrip)
	}
}

// fetchExternal fetches the bytes of v, a large value that is stored outside its record. It tries the next
// source when one fails or is late, and never returns an older value in place of v.
func (rd *Reader) fetchExternal(ctx context.Context, key kv.Key, found Result, v kv.Version) ([]byte, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	sources := found.listSources(v, rd.pool.Self)
	ids := make([]kv.NodeID, len(sources))
	for i, s := range sources {
		ids[i] = s.ID
	}
	f := valueFetch{
		Calls: fanout.NewCalls[Source, []byte](rd.pool, len(sources)), sources: sources, tally: quorum.NewTally(quorum.One, [][]kv.NodeID{ids}),
		fetch: func(from Source) ([]byte, error) { return rd.FetchValueFrom(ctx, found.Plan, key, v, from) },
	}
	delay := fanout.RescueDelay(ctx, rd.pool.RoundTripAcross())
	timer := rd.pool.AcquireTimer(delay)
	defer rd.pool.ReleaseTimer(timer)
	f.callNext()
	for isReplaced := false; f.Open > 0 && !isReplaced; {
		select {
		case d := <-f.Results:
			if d.Err == nil {
				return d.Value, nil
			}
			if stale := message.NewerView(found.Plan, d.Err); stale != nil {
				return nil, stale
			}
			f.handleFailure(d.From, d.Err, rd.pool.LongestRoundTrip(found.Plan))
		case <-f.recheck:
			isReplaced = rd.hasDropped(ctx, found.Plan, key, v, sources[0])
		case <-timer.C:
			if len(f.Results) == 0 {
				f.callNext()
			}
			timer.Reset(delay)
		case <-ctx.Done():
			if len(f.Results) == 0 {
				f.tally.MarkSilent(f.asked)
				return nil, undeliveredError(found, v, kv.CodeTimeout, f.tally)
			}
		}
	}
	f.tally.MarkSilent(f.asked)
	return nil, errors.Join(message.ErrReadAgain, undeliveredError(found, v, message.ShortfallCode(ctx), f.tally))
}

// hasDropped reports whether a node no longer holds the version v. If it still does, its copy is damaged, and only another node
// can deliver the value, however slowly.
func (rd *Reader) hasDropped(ctx context.Context, p quorum.Plan, key kv.Key, v kv.Version, holder Source) bool {
	reply, err := rd.fetchFrom(ctx, p, holder.ID, message.FetchRequest{Key: key, Fallback: holder.fallback})
	return err == nil && !reply.Record.Holds(v.Dot)
}

// FetchValueFrom fetches the bytes of v from one source, and verifies their checksum.
func (rd *Reader) FetchValueFrom(ctx context.Context, p quorum.Plan, key kv.Key, v kv.Version, from Source) ([]byte, error) {
	defer rd.pool.EndWait(ctx, from.ID, time.Now())
	data, err := fanout.Call(p, func(f message.Fence) ([]byte, error) {
		return rd.pool.Replicas.Value(ctx, from.ID, message.ValueRequest{
			Fence: f, Key: key, Fallback: from.fallback,
			Dot: v.Dot, Length: v.Value.Length, Checksum: v.Value.Checksum,
		})
	})
	if err == nil && (uint64(len(data)) != v.Value.Length || kv.Checksum(data) != v.Value.Checksum) {
		err = errBadValue
	}
	return data, err
}

func undeliveredError(found Result, v kv.Version, code kv.Code, tally *quorum.Tally) error {
	e := found.Plan.ShortfallError(code, tally)
	e.R = found.Tally.Need()
	e.Message = fmt.Sprintf("could not fetch the value of %d bytes from any replica: %s", v.Value.Length, quorum.FormatFailures(e.Failed))
	return e
}

// FetchBlob fetches a large value that is stored outside its record. d is the value's dot (version), and the
// argument known is the read result that refers to it. After [ErrValueReplaced], the caller must read again.
func (rd *Reader) FetchBlob(ctx context.Context, key kv.Key, known *Result, d vclock.Dot) (kv.Blob, error) {
	if known == nil {
		return kv.Blob{}, unknownDotError(d)
	}
	at, found, i := known.findDot(key, d)
	if i < 0 {
		return kv.Blob{}, unknownDotError(d)
	}
	v := found.Merged.Live[i]
	data, err := rd.fetchExternal(ctx, at, found, v)
	if !errors.Is(err, message.ErrReadAgain) {
		return kv.Blob{Dot: d, Data: data}, err
	}
	// The holder's copy may also be damaged, and then every further read would find the same version.
	if from := found.listSources(v, rd.pool.Self); len(from) > 0 && from[0].isHolder && rd.hasDropped(ctx, found.Plan, at, v, from[0]) {
		err = errors.Join(ErrValueReplaced, err)
	}
	return kv.Blob{}, err
}

// ListHolders returns the nodes that have replied with the version d.
func (res *Result) ListHolders(key kv.Key, d vclock.Dot) (holders []kv.NodeID) {
	_, found, _ := res.findDot(key, d)
	for _, r := range found.Replies {
		if r.Err == nil && r.Record.Holds(d) {
			holders = append(holders, r.From)
		}
	}
	return holders
}

func unknownDotError(d vclock.Dot) error { return fmt.Errorf("no replica reported the version %v", d) }

// listSources returns the nodes that may have the bytes of v: those that replied with v, starting with this node, and
// then the replicas that did not reply.
func (res *Result) listSources(v kv.Version, self kv.NodeID) []Source {
	var list []Source
	silent := slices.DeleteFunc(res.Plan.Owners(res.Plan.N), res.Plan.IsMarkedDown)
	for _, r := range res.Replies {
		if r.Err != nil {
			continue
		}
		silent = slices.DeleteFunc(silent, func(id kv.NodeID) bool { return id == r.From })
		switch s := (Source{ID: r.From, fallback: r.From != r.Owner, isHolder: true}); {
		case !r.Record.Holds(v.Dot):
		case r.From == self:
			list = slices.Insert(list, 0, s)
		default:
			list = append(list, s)
		}
	}
	for _, id := range silent {
		list = append(list, Source{ID: id})
	}
	return list
}
