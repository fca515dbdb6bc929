package cleanup

import (
	"cmp"
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Local is what this node holds. It is safe for concurrent use.
type Local interface {
	// Count returns how many records of a partition have an n_max below that, without
	// a look at the disk.
	Count(partition uint16, below uint8) uint64
	// Scan calls fn with every own record of a partition and its digest, in an order
	// that does not change, from the one that comes after a key; from the first if that
	// is zero. It ends with fn's error. Records that cannot be read are left out.
	Scan(partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error
	// Remove removes those of the records that still have their digests, as long as the
	// node goes by the view with that digest, and returns how many those were.
	Remove(ctx context.Context, view uint64, records []Record) (int, error)
}

// Peers reaches the other nodes. Every context carries a deadline.
type Peers interface {
	// Connected reports whether a connection to the node stands, without waiting.
	Connected(id kv.NodeID) bool
	// Holds asks a node that goes by the view with that digest which of the records it
	// holds exactly as they are here. They may not be synced there.
	Holds(ctx context.Context, to kv.NodeID, view uint64, records []Record) ([]bool, error)
	// Take has a node fetch the records of some keys from this one, and says of each
	// whether it holds all of that then, on its disk, with all that it held before.
	Take(ctx context.Context, to kv.NodeID, keys []kv.Key) ([]bool, error)
}

// Config says what a [Handover] works with. A zero number or duration takes its
// default.
type Config struct {
	Self kv.NodeID
	// View returns the view by which nodes compare what they hold, see [ring.View.Ahead].
	View  func() ring.View
	Local Local
	Peers Peers
	// Pressure reports whether requests keep the node busy.
	Pressure func() bool
	// Late returns, at once, how late timers of this node are, 0 while it has no
	// clients. Nil: it never has.
	Late func() time.Duration
	Log  *zap.Logger

	// Every is how long the node waits between two looks for such records, at most: it
	// looks more often after a change. Default 10 s.
	Every time.Duration
	// Rate is how many records it gives up in a second at most. Default 5,000.
	Rate int
	// Timeout bounds one call. Default 10 s.
	Timeout time.Duration
}

// Handover gives up what the node owns no more.
type Handover struct {
	Config

	woken           chan struct{} // holds a token when the layouts have changed
	dropped, failed atomic.Uint64
}

// New returns the handover of a node. Run it.
func New(c Config) *Handover {
	c.Every = cmp.Or(c.Every, 10*time.Second)
	c.Rate = cmp.Or(c.Rate, 5_000)
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	if c.Late == nil {
		c.Late = func() time.Duration { return 0 }
	}
	return &Handover{Config: c, woken: make(chan struct{}, 1)}
}

// Wake says that the layouts have changed.
func (h *Handover) Wake() { notify.Set(h.woken) }

// Stats are counts since the start, but for Surplus.
type Stats struct {
	Surplus uint64 // records that the node holds and owns no more, at the moment
	Dropped uint64 // records given up
	Failed  uint64 // batches of which an owner did not answer, or lacked something
}

// Stats returns what was done, and what is left to do.
func (h *Handover) Stats() Stats {
	return Stats{Surplus: h.Surplus(), Dropped: h.dropped.Load(), Failed: h.failed.Load()}
}

// Surplus returns how many records the node holds and does not own.
func (h *Handover) Surplus() uint64 {
	var all uint64
	v := h.View()
	for p := range v.Partitions() {
		all += h.Local.Count(uint16(p), leastOwned(v, h.Self, ring.Partition(p)))
	}
	return all
}

// Run gives up records until ctx ends.
func (h *Handover) Run(ctx context.Context) {
	for rest := soon; ctx.Err() == nil; rest = min(2*rest, h.Every) {
		if v := h.View(); settled(v, h.Self) || Leaves(v, h.Self) {
			h.walk(ctx, v)
		}
		select {
		case <-time.After(rest):
		case <-h.woken:
			rest = soon / 2
		case <-ctx.Done():
		}
	}
}

const (
	// soon is how long the node waits before the second look after a change: the owners
	// may not have heard of it at the first.
	soon = 500 * time.Millisecond
	// batchLen is how many records are given up together: some milliseconds of a
	// store, for which writes wait.
	batchLen = 256
	// While requests keep the node busy, a batch waits, for pauses times pause at most.
	pause  = 25 * time.Millisecond
	pauses = 4
	// patience is how often an owner is asked that is busy.
	patience = 10
)

// walk looks at all partitions once, as long as v is the view.
func (h *Handover) walk(ctx context.Context, v ring.View) {
	batch := make([]Record, 0, batchLen)
	for p := range v.Partitions() {
		least := leastOwned(v, h.Self, ring.Partition(p))
		if h.Local.Count(uint16(p), least) == 0 {
			continue
		}
		for after, more := (kv.Key{}), true; more; {
			after, more = h.gather(uint16(p), least, after, &batch)
			if !more {
				break
			}
			h.giveUp(ctx, v, batch)
			batch = batch[:0]
			if ctx.Err() != nil || h.View().Digest() != v.Digest() {
				return
			}
		}
	}
	h.giveUp(ctx, v, batch)
}

var errFull = errors.New("the batch is full")

// gather adds the next records of a partition with an n_max below least to the batch,
// until that is full: then there may be more, after the key last.
func (h *Handover) gather(p uint16, least uint8, after kv.Key, batch *[]Record) (last kv.Key, more bool) {
	last = after
	err := h.Local.Scan(p, after, func(key kv.Key, r kv.Record, digest uint64) error {
		if len(*batch) == batchLen {
			return errFull
		}
		last = key
		if r.NMax < least {
			*batch = append(*batch, Record{Partition: p, Key: key, Digest: digest, NMax: r.NMax})
		}
		return nil
	})
	if more = errors.Is(err, errFull); err != nil && !more {
		h.Log.Warn("records that belong to other nodes cannot be read", zap.Uint16("partition", p), zap.Error(err))
	}
	return last, more
}

// giveUp removes those of a batch that all their owners hold, and sees to it that they
// do.
func (h *Handover) giveUp(ctx context.Context, v ring.View, batch []Record) {
	if len(batch) == 0 || ctx.Err() != nil {
		return
	}
	h.giveWay(ctx)
	began := time.Now()
	all := asksOf(v, batch)
	votes := newBallot(all, len(batch))
	var errs []error
	for _, a := range all {
		held, err := h.confirm(ctx, v, a, batch)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		votes.count(a, held)
	}
	passed := votes.passed(batch)
	dropped, err := h.remove(ctx, v, passed)
	h.dropped.Add(uint64(dropped))
	if err := errors.Join(append(errs, err)...); ctx.Err() == nil && (err != nil || len(passed) < len(batch)) {
		h.failed.Add(1)
		h.Log.Debug("records stay until their owners hold them", zap.Int("records", len(batch)-dropped), zap.Error(err))
	}
	_ = deadline.Sleep(ctx, max(time.Duration(len(batch))*time.Second/time.Duration(h.Rate), restAfter(time.Since(began), h.Late())))
}

// restAfter returns how long to rest after a batch that took so long, by how late timers
// are. Nobody waits for the end of this work, and clients are to feel nothing of it.
func restAfter(took, late time.Duration) time.Duration {
	switch {
	case late == 0: // there are none
		return 0
	case late < muchLate:
		return min(3*took, longestRest)
	}
	return min(10*took, longestRest)
}

const (
	// muchLate is how late timers are where clients feel that the node is busy.
	muchLate = time.Millisecond
	// longestRest has the work end in time where an owner is slow to answer.
	longestRest = time.Second
)

func (h *Handover) remove(ctx context.Context, v ring.View, records []Record) (int, error) {
	if len(records) == 0 {
		return 0, nil
	}
	return h.Local.Remove(ctx, v.Digest(), records)
}

var (
	errAway = errors.New("an owner is not connected")
	errOdd  = errors.New("an answer is not about the records that were asked for")
)

// confirm returns which records an owner holds on its disk, after it has fetched what
// it lacked. It fetches one record in any case: with that, it syncs the others.
func (h *Handover) confirm(ctx context.Context, v ring.View, a ask, batch []Record) ([]bool, error) {
	if !h.Peers.Connected(a.to) {
		return nil, errAway
	}
	ctx, cancel := context.WithTimeout(ctx, h.Timeout)
	defer cancel()
	records := make([]Record, len(a.records))
	for at, i := range a.records {
		records[at] = batch[i]
	}
	held, err := patiently(ctx, func() ([]bool, error) { return h.Peers.Holds(ctx, a.to, v.Digest(), records) })
	if err != nil {
		return nil, err
	}
	if len(held) != len(records) {
		return nil, errOdd
	}
	var places []int
	var keys []kv.Key
	for i, r := range records {
		if !held[i] || i == len(records)-1 && len(keys) == 0 {
			places, keys = append(places, i), append(keys, r.Key)
		}
	}
	taken, err := patiently(ctx, func() ([]bool, error) { return h.Peers.Take(ctx, a.to, keys) })
	if err != nil {
		return nil, err
	}
	if len(taken) != len(keys) {
		return nil, errOdd
	}
	for at, i := range places {
		held[i] = taken[at]
	}
	return held, nil
}

// patiently asks again, some times, while the other node is busy.
func patiently(ctx context.Context, ask func() ([]bool, error)) (held []bool, err error) {
	for range patience {
		held, err = ask()
		busy, ok := errors.AsType[*kv.Error](err)
		if !ok || busy.Code != kv.CodeOverloaded {
			break
		}
		_ = deadline.Sleep(ctx, max(busy.RetryAfter, pause))
	}
	return held, err
}

// giveWay waits a little while requests keep the node busy.
func (h *Handover) giveWay(ctx context.Context) {
	for i := 0; i < pauses && h.Pressure(); i++ {
		_ = deadline.Sleep(ctx, pause)
	}
}
