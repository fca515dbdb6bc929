package coordinator

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// An exclusive value is written where a quorum shows none, and each owner that stores it
// says whether another one stands beside it. Of several writers at once, each meets the
// others at some owner. All but the first take their values back; the first, by the stamps
// of the values, waits for that and has its own stored once more: only what stands alone at
// w owners by then is the client's. It must be another storing, not a look: whoever comes to
// one of these owners later finds the value there.
//
// A write with an id may have several attempts under way. Before one of them withdraws the value,
// it makes sure that no other has won or can still win: see kv/exclusive.go.

// BesideError is no refusal: all was stored, but another value is shown beside one that
// should stand alone.
type BesideError struct {
	First bool // the value is older than all others that are shown
}

// Error says so.
func (e *BesideError) Error() string { return "another value stands beside it" }

var errNotAlone = errors.New("another value was written at the same moment")

const (
	alonePause    = 5 * time.Millisecond   // for the others to take theirs back, at first
	alonePatience = 500 * time.Millisecond // in all
)

// noteBeside takes the answer of an owner apart: what is left of it is a failure.
func (s *replication) noteBeside(err error) error {
	b, ok := errors.AsType[*BesideError](err)
	if !ok {
		return err
	}
	s.beside.Store(true)
	if !b.First {
		s.behind.Store(true)
	}
	return nil
}

// standAlone returns nil once w owners have stored the exclusive values while they stood
// alone.
func (s *replication) standAlone(ctx context.Context) error {
	pause := alonePause
	for waited := time.Duration(0); ; waited += pause {
		if !s.beside.Load() && s.aloneHere() {
			return nil
		}
		if s.behind.Load() || waited > alonePatience {
			return errNotAlone
		}
		if err := s.sleep(ctx, pause); err != nil {
			return errNotAlone
		}
		pause = min(2*pause, alonePatience/8)
		s.beside.Store(false)
		s.enter(new(round), s.pl)
		s.sendAll()
		if err := s.wait(ctx); err != nil {
			return err
		}
	}
}

// aloneHere asks this node's own store, which is not sent the values. Until they are
// committed there it does not show them, and is none of the owners that were counted.
func (s *replication) aloneHere() bool {
	if committed, err := s.commit.result(); !committed || err != nil {
		return true
	}
	own, _, err := s.Local.Read(kv.Slot{Partition: uint16(s.pl.partition), Key: s.in.Key})
	if err != nil {
		return false
	}
	over := own.Over(s.Clock.Now())
	for _, m := range s.all {
		if !s.in.isAlone(m) {
			continue
		}
		r, _, err := s.Local.Read(m.Slot)
		alone, first := r.Alone(m.dot, over)
		if !first {
			s.behind.Store(true)
		}
		if err != nil || !alone {
			return false
		}
	}
	return true
}

// isAlone reports whether a record is one that an exclusive operation has written.
func (in *intent) isAlone(m Made) bool {
	for i := range in.Ops {
		if in.Ops[i].Exclusive && in.Ops[i].Item.Of(in.Key) == m.Slot.Key {
			return !m.dot.IsZero()
		}
	}
	return false
}

// lostAttempt is an attempt at an exclusive write that has met a rival.
type lostAttempt struct {
	id     kv.WriteID
	claims map[Item]vclock.Dot
}

// withdraw removes the write's value from the record of an item.
func (l *lostAttempt) withdraw(item Item, r kv.Record) (kv.Record, error) {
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

// takeBack withdraws the exclusive values of an attempt that has lost, and returns the client's error.
func (s *replication) takeBack(ctx context.Context, pl plan) error {
	e := &kv.Error{
		Code: kv.CodePrecondition, Outcome: kv.NotApplied, N: s.in.n,
		Message: errNotAlone.Error() + ", and exclusive=true requires that the key has none: try again",
	}
	if err := s.withdrawValues(ctx, pl); err != nil {
		e.Outcome = kv.Unknown
		e.Message += "; this value may not have been withdrawn: " + brief(err)
	}
	return e
}

// withdrawValues removes the exclusive values, unless another attempt at the write still claims them.
func (s *replication) withdrawValues(ctx context.Context, pl plan) (err error) {
	lost := &lostAttempt{id: s.in.WriteID, claims: make(map[Item]vclock.Dot)}
	for _, m := range s.all {
		if s.in.isAlone(m) {
			lost.claims[Item{Kind: m.Slot.Key.Kind, Name: m.Slot.Key.Item}] = m.claim
		}
	}
	in := s.followUp(verbWithdraw, lost)
	if !lost.id.IsZero() {
		if in.known, err = s.abandon(ctx, pl, lost); err != nil {
			return err
		}
	}
	return s.storeFollowUp(ctx, pl, in)
}

// abandon stores the abandon markers of a lost attempt, and returns the records of a quorum of owners that hold
// them. Any attempt that can still win stored its claim at one of these owners before the markers arrived.
func (s *replication) abandon(ctx context.Context, pl plan, lost *lostAttempt) (*findings, error) {
	in := s.followUp(verbAbandon, lost)
	if err := s.storeFollowUp(ctx, pl, in); err != nil {
		return nil, err
	}
	for pause := alonePause; ; pause = min(2*pause, alonePatience/8) {
		found, err := s.collect(ctx, pl, query{key: in.Key, need: in.W, under: in.under()})
		if err != nil {
			return nil, err
		}
		if found.holdMarkers(&in) {
			return &found, nil
		}
		if err := s.sleep(ctx, pause); err != nil {
			return nil, err
		}
	}
}

// holdMarkers reports whether enough of the owners that replied have seen that the claims of in are abandoned.
func (f *findings) holdMarkers(in *intent) bool {
	t := f.plan.tally(in.W)
	for i, r := range f.replies {
		holds := r.err == nil && r.Standing
		for at, key := range in.records() {
			claim, claimed := in.lost.claims[Item{Kind: key.Kind, Name: key.Item}]
			record := f.of(at).replies[i].Record
			holds = holds && (!claimed || record.Abandoned(in.lost.id, claim) || record.Replaced(claim))
		}
		if holds {
			t.Yes(r.from)
		}
	}
	return t.progress() == reached
}

// followUp returns the write that applies verb to every item that the lost attempt has claimed.
func (s *replication) followUp(verb Verb, lost *lostAttempt) intent {
	in := intent{Put: s.in.Put, n: s.in.n, fresh: true, lost: lost}
	in.WriteID, in.Ops, in.seen = kv.WriteID{}, nil, nil
	for i := range s.in.Ops {
		if _, claimed := lost.claims[s.in.Ops[i].Item]; claimed {
			in.Ops = append(in.Ops, Op{Verb: verb, Item: s.in.Ops[i].Item})
		}
	}
	return in
}

func (s *replication) storeFollowUp(ctx context.Context, pl plan, in intent) error {
	next, err := s.assignLocally(ctx, pl, in)
	if err == nil && len(next.all) > 0 {
		_, err = next.run(ctx)
	}
	return err
}
