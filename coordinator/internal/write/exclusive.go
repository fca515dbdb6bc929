package write

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// errRivalValue says that an exclusive write has lost against a concurrent one.
//
// An exclusive value is written only if a quorum shows no value, and each replica that stores it reports whether it has
// a sibling. Concurrent writers therefore meet at some replica. All but the one with the earliest stamp withdraw their
// values. That one waits, and stores its value again: it succeeds only if w replicas then show no sibling. A read would
// not do, because a later writer must find the value at these replicas.
//
// A write with an id may have several attempts in flight. Before one of them withdraws the value, it makes sure that no
// other has won or can still win: see kv/exclusive.go.
var errRivalValue = errors.New("another value was written at the same moment")

const (
	rivalPause   = 5 * time.Millisecond   // the first wait for rivals to withdraw
	rivalTimeout = 500 * time.Millisecond // the total wait
)

// noteRival records a replica's report of a rival value, which is not a failure. It returns any other error.
func (s *Replication) noteRival(err error) error {
	b, ok := errors.AsType[*message.BesideError](err)
	if !ok {
		return err
	}
	s.beside.Store(true)
	if !b.First {
		s.behind.Store(true)
	}
	return nil
}

// awaitExclusive returns nil once w replicas have stored the exclusive values without a rival.
func (s *Replication) awaitExclusive(ctx context.Context) error {
	pause := rivalPause
	for waited := time.Duration(0); ; waited += pause {
		if !s.beside.Load() && s.isExclusiveHere() {
			return nil
		}
		if s.behind.Load() || waited > rivalTimeout {
			return errRivalValue
		}
		if err := s.Sleep(ctx, pause); err != nil {
			return errRivalValue
		}
		pause = min(2*pause, rivalTimeout/8)
		s.beside.Store(false)
		s.beginBroadcast(new(Broadcast), s.Plan)
		s.sendAll()
		if err := s.awaitQuorum(ctx); err != nil {
			return err
		}
	}
}

// isExclusiveHere reports whether this node's own store shows no rival. Until the local commit succeeds it reports
// true, because this node is not among the counted replicas then.
func (s *Replication) isExclusiveHere() bool {
	if committed, err := s.commit.result(); !committed || err != nil {
		return true
	}
	own, _, err := s.Local.Read(kv.Slot{Partition: uint16(s.Plan.Partition), Key: s.Request.Key})
	if err != nil {
		return false
	}
	over := own.Over(s.Clock.Now())
	for _, m := range s.Changes {
		if !s.Request.isExclusive(m) {
			continue
		}
		r, _, err := s.Local.Read(m.Slot)
		alone, first := r.Alone(m.Dot, over)
		if !first {
			s.behind.Store(true)
		}
		if err != nil || !alone {
			return false
		}
	}
	return true
}

// isExclusive reports whether a record is one that an exclusive operation has written.
func (in *Request) isExclusive(m message.Made) bool {
	for i := range in.Ops {
		if in.Ops[i].Exclusive && in.Ops[i].Item.Of(in.Key) == m.Slot.Key {
			return !m.Dot.IsZero()
		}
	}
	return false
}

// lostAttempt is an attempt at an exclusive write that has met a rival.
type lostAttempt struct {
	id     kv.WriteID
	claims map[message.Item]vclock.Dot
}

// withdraw removes the write's value from the record of an item.
func (l *lostAttempt) withdraw(item message.Item, r kv.Record) (kv.Record, error) {
	if l.id.IsZero() { // a write without an id has only one attempt
		return r.Replace(func(v kv.Version) bool { return v.Dot == l.claims[item] }), nil
	}
	r, ok := r.Withdraw(l.id)
	if !ok {
		return r, &kv.Error{
			Code: kv.CodePrecondition, Outcome: kv.Unknown, Message: "another attempt under the same write id may have been granted the lock",
		}
	}
	return r, nil
}

// withdrawAndFail withdraws the exclusive values of an attempt that has lost, and returns the client's error.
func (s *Replication) withdrawAndFail(ctx context.Context, pl quorum.Plan) error {
	e := &kv.Error{
		Code: kv.CodePrecondition, Outcome: kv.NotApplied, N: s.Request.Width,
		Message: errRivalValue.Error() + ", and exclusive=true requires that the key has none: try again",
	}
	if err := s.withdrawValues(ctx, pl); err != nil {
		e.Outcome = kv.Unknown
		e.Message += "; this value may not have been withdrawn: " + quorum.Describe(err)
	}
	return e
}

// withdrawValues removes the exclusive values, unless another attempt at the write still claims them.
func (s *Replication) withdrawValues(ctx context.Context, pl quorum.Plan) (err error) {
	lost := &lostAttempt{id: s.Request.WriteID, claims: make(map[message.Item]vclock.Dot)}
	for _, m := range s.Changes {
		if s.Request.isExclusive(m) {
			lost.claims[message.Item{Kind: m.Slot.Key.Kind, Name: m.Slot.Key.Item}] = m.Claim
		}
	}
	in := s.followUp(message.VerbWithdraw, lost)
	if !lost.id.IsZero() {
		if in.Known, err = s.storeAbandonMarkers(ctx, pl, lost); err != nil {
			return err
		}
	}
	return s.storeFollowUp(ctx, pl, in)
}

// storeAbandonMarkers stores the abandon markers of a lost attempt, and returns the records of a quorum of owners that hold
// them. Any attempt that can still win stored its claim at one of these owners before the markers arrived.
func (s *Replication) storeAbandonMarkers(ctx context.Context, pl quorum.Plan, lost *lostAttempt) (*read.Result, error) {
	in := s.followUp(message.VerbAbandon, lost)
	if err := s.storeFollowUp(ctx, pl, in); err != nil {
		return nil, err
	}
	for pause := rivalPause; ; pause = min(2*pause, rivalTimeout/8) {
		found, err := s.Collect(ctx, pl, read.Request{Key: in.Key, Need: in.W, Under: in.ItemsToRead()})
		if err != nil {
			return nil, err
		}
		if holdsAbandonMarkers(&found, &in) {
			return &found, nil
		}
		if err := s.Sleep(ctx, pause); err != nil {
			return nil, err
		}
	}
}

// followUp returns the write that applies verb to every item that the lost attempt has claimed.
func (s *Replication) followUp(verb message.Verb, lost *lostAttempt) Request {
	in := Request{Put: s.Request.Put, Width: s.Request.Width, Fresh: true, lost: lost}
	in.WriteID, in.Ops, in.Seen = kv.WriteID{}, nil, nil
	for i := range s.Request.Ops {
		if _, claimed := lost.claims[s.Request.Ops[i].Item]; claimed {
			in.Ops = append(in.Ops, message.Op{Verb: verb, Item: s.Request.Ops[i].Item})
		}
	}
	return in
}

func (s *Replication) storeFollowUp(ctx context.Context, pl quorum.Plan, in Request) error {
	next, err := s.assignLocally(ctx, pl, in)
	if err == nil && len(next.Changes) > 0 {
		_, err = next.Run(ctx)
	}
	return err
}

// holdsAbandonMarkers reports whether enough of the replicas that replied have seen that the claims of in are
// abandoned.
func holdsAbandonMarkers(f *read.Result, in *Request) bool {
	t := f.Plan.NewTally(in.W)
	for i, r := range f.Replies {
		holds := r.Err == nil && r.Standing
		for at, key := range in.RecordKeys() {
			claim, claimed := in.lost.claims[message.Item{Kind: key.Kind, Name: key.Item}]
			record := f.RecordAt(at).Replies[i].Record
			holds = holds && (!claimed || record.Abandoned(in.lost.id, claim) || record.Replaced(claim))
		}
		if holds {
			t.Yes(r.From)
		}
	}
	return t.Progress() == quorum.Reached
}

// exclusiveDots returns the dots of the write's exclusive values.
func (in *Request) exclusiveDots(made []message.Made) (dots []vclock.Dot) {
	if in.Home != nil { // a home allows no concurrent write
		return nil
	}
	for i := range in.Ops {
		if !in.Ops[i].Exclusive {
			continue
		}
		at := slices.IndexFunc(made, func(m message.Made) bool { return m.Slot.Key == in.Ops[i].Item.Of(in.Key) })
		if at >= 0 && !made[at].Dot.IsZero() {
			dots = append(dots, made[at].Dot)
		}
	}
	return dots
}

// exclusiveToken returns the token for an exclusive write of the key's value. It does not cover a value that has
// replaced an earlier attempt.
func (in *Request) exclusiveToken(m message.Made, reap uint64) vclock.Token {
	t := vclock.Token{Floor: m.Record.Clock, Reap: reap}
	foreign := func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && !in.isOwnVersion(v, m.Dot) }
	if !slices.ContainsFunc(m.Record.Live, foreign) {
		t.Seen = m.Record.Clock
	}
	return t
}
