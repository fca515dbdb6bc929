package coordinator

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/kv"
)

// An exclusive value is written where a quorum shows none, and each owner that stores it
// says whether another one stands beside it. Of several writers at once, each meets the
// others at some owner. All but the first take their values back; the first, by the stamps
// of the values, waits for that and has its own stored once more: only what stands alone at
// w owners by then is the client's. It must be another storing, not a look: whoever comes to
// one of these owners later finds the value there.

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

// takeBack removes exclusive values that do not stand alone. It leaves those of an earlier
// attempt, which may have given the client the lock.
func (s *replication) takeBack(ctx context.Context, pl plan) error {
	if s.borrowed {
		return &kv.Error{
			Code: kv.CodePrecondition, Outcome: kv.Unknown, N: s.in.n,
			Message: errNotAlone.Error() + ", and exclusive=true asks for none; the value of an earlier attempt may stay",
		}
	}
	in := intent{Put: s.in.Put, n: s.in.n, fresh: true}
	in.WriteID, in.Ops, in.seen, in.withdrawn = kv.WriteID{}, nil, nil, s.alone
	for i := range s.in.Ops {
		if s.in.Ops[i].Exclusive {
			in.Ops = append(in.Ops, Op{Verb: verbWithdraw, Item: s.in.Ops[i].Item})
		}
	}
	taken, err := s.assignLocally(ctx, pl, in)
	if err == nil && len(taken.all) > 0 {
		_, err = taken.run(ctx)
	}
	e := &kv.Error{
		Code: kv.CodePrecondition, Outcome: kv.NotApplied, N: s.in.n,
		Message: errNotAlone.Error() + ", and exclusive=true asks for none: try again",
	}
	if err != nil {
		e.Outcome = kv.Unknown
		e.Message += "; whether this one was taken back is not known: " + brief(err)
	}
	return e
}
