package coordinator

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// Under asks a replica for what stands under a key, beside its own record.
type Under struct {
	Clock  kv.HLC // of who asks: the replica's will not be earlier
	Items  []Item
	Ranges []Range
	Counts []kv.ItemKind // how many items there are of each
	// IfNone has a replica count only if it shows nothing of what else is asked for.
	IfNone bool
	Scores *kv.Scores // which members of the sorted set are there; nil: none
	// Leaves asks for the leaves of the partition's tree, with the records of at least so many
	// replicas. 0: for none.
	Leaves uint8
	// Recent has the page of each range name the items that the replica has stored last, the latest first, without their
	// records. It may leave out any.
	Recent bool
	// ByHome says that a node reads its own store, which it knows to be up to date, as the home of a key does. Pages
	// may then leave out removed items, and counts by score must be exact. It is not sent.
	ByHome bool
}

// Counted reports whether a replica counts the items, given what it has found and whether the key shows a value there.
func (u *Under) Counted(value bool, found *Found) bool {
	shows := func(r kv.Record) bool { return r.Shows(0) }
	switch {
	case !u.IfNone:
		return true
	case len(u.Items)+len(u.Ranges) == 0:
		return !value
	}
	return !slices.ContainsFunc(found.Items, shows) &&
		!slices.ContainsFunc(found.Pages, func(p Page) bool { return p.Alike || slices.ContainsFunc(p.Records, shows) })
}

// Range is items of one kind in the bytewise order of their names.
type Range struct {
	Kind  kv.ItemKind
	From  string // the first name
	To    string // the first name behind the range; empty: all that follow
	Limit int    // of records
	// Any, if it is not 0, is a random number by which each owner chooses where to begin. What
	// is shown may be out of date where they differ, and is to be looked up.
	Any uint32
	// Alike is the sum of the digests of all items that the asking node holds of the kind;
	// zero: it does not say.
	Alike uint64
}

// Begin returns at which of so many items a list begins.
func (r *Range) Begin(items int) int {
	if r.Any == 0 || items == 0 {
		return 0
	}
	return int(uint64(r.Any) % uint64(items))
}

// Found is what a replica holds of what it was asked for.
type Found struct {
	Clock kv.HLC
	Items []kv.Record
	Pages []Page // of the ranges

	Counts []ItemCount
	// Places are those of members of the sorted set. MorePlaces says that others follow.
	Places     []kv.Place
	MorePlaces bool
	// Within is how many there are, if places are asked for with a limit of 0. Counted is
	// false if it is not known.
	Within  uint64
	Counted bool
	Leaves  []merkle.Node // all, if they are asked for
}

// Page is the beginning of a range, removed items too. More says that there may be
// others behind the last.
type Page struct {
	Names   []string
	Records []kv.Record
	More    bool
	// Alike says that the node holds the same as the asking one, and lists nothing.
	Alike bool
}

// Together says what is stored in one step with the record of a [StoreRequest].
type Together struct {
	Clock   kv.HLC // of who sends
	Records []Stored
	// Alone are dots of values beside which no other should be shown. If one is, the
	// answer is a [BesideError], after all was stored.
	Alone []vclock.Dot
}

// ItemsToRead is what an edit must see before it is decided.
func (in *WriteRequest) ItemsToRead() *Under {
	keys := in.RecordKeys()[1:]
	u := &Under{Items: make([]Item, len(keys))}
	for i, k := range keys {
		u.Items[i] = Item{Kind: k.Kind, Name: k.Item}
	}
	return u
}

// RecordAt returns the findings on one of the records that were asked for: the key's own, or
// the i-th item, from 1 on.
func (f *ReadResult) RecordAt(i int) ReadResult {
	if i == 0 {
		return *f
	}
	return f.Project(func(h *Found) (r kv.Record) {
		if i <= len(h.Items) {
			r = h.Items[i-1]
		}
		return r
	})
}

// Project returns the findings on one record among those that the replies hold.
func (f *ReadResult) Project(record func(*Found) kv.Record) ReadResult {
	out := ReadResult{Plan: f.Plan, Tally: f.Tally, minReap: f.minReap, Replies: make([]Reply, 0, len(f.Replies))}
	for _, r := range f.Replies {
		r.Record = kv.Record{}
		if r.Err == nil && r.Under != nil {
			r.Record = record(r.Under)
		}
		out.Replies = append(out.Replies, r)
		out.Merge(r)
	}
	return out
}

// findDot returns where the value under d was told of: in the record of key or of an
// item. i is its place there, -1 if there is none.
func (f *ReadResult) findDot(key kv.Key, d vclock.Dot) (at kv.Key, found ReadResult, i int) {
	for n := range len(f.Items) + 1 {
		found = f.RecordAt(n)
		i = slices.IndexFunc(found.Merged.Live, func(v kv.Version) bool { return v.Dot == d })
		if i >= 0 {
			if n > 0 {
				item := f.Items[n-1]
				key = item.Of(key)
			}
			return key, found, i
		}
	}
	return key, found, -1
}

// RunEdit is run for an edit, which may have changed nothing. Even then the edit fails with
// the local commit: that may have held what the answer rests on.
func (s *Replication) RunEdit(ctx context.Context, pl Plan) (PutDone, error) {
	if len(s.Changes) == 0 {
		if _, err := s.commit.result(); err != nil {
			return PutDone{}, NotAssigned(err)
		}
		return s.BuildUnchangedReply(), nil
	}
	done, err := s.Run(ctx)
	if errors.Is(err, errRivalValue) {
		return PutDone{}, s.withdrawAndFail(ctx, pl)
	}
	return done, err
}

// BuildUnchangedReply is the reply to an edit that has changed nothing.
func (s *Replication) BuildUnchangedReply() PutDone {
	return PutDone{WriteID: cmp.Or(s.Request.WriteID, s.Request.ReplyID), Ops: s.ops, Ends: s.ends, Kinds: s.Request.kindsForReply()}
}

// addOtherRecords completes the request of an edit.
func (s *Replication) addOtherRecords(req *StoreRequest) {
	for i := range s.Changes[1:] {
		req.Blobs = append(slices.Clip(req.Blobs), s.Changes[1+i].Blobs...)
	}
	t := Together{Clock: s.Clock.Now(), Alone: s.exclusive}
	req.Together = t.WithRecords(s.Changes)
}

// WithRecords returns t with all records but the first.
func (t Together) WithRecords(all []Made) *Together {
	t.Records = make([]Stored, 0, len(all)-1)
	for _, m := range all[1:] {
		t.Records = append(t.Records, Stored{Key: m.Slot.Key, Record: m.Encoded})
	}
	return &t
}
