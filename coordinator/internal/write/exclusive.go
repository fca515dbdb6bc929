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

// errRivalValue says that an exclusive (set-if-absent) write has lost a race against a concurrent one, its
// rival.
//
// Races are resolved as follows. A writer stores its value only if a quorum shows none. Each replica replies
// whether it already has another value. Quorums overlap, so at least one replica sees both values. The writer
// with the earliest timestamp keeps its value, and the others withdraw theirs.
//
// The earliest writer waits for the withdrawals, and then stores its value again. It succeeds if w replicas
// now report no other value. It must store rather than just read, so that any later writer finds the value on
// those replicas.
//
// A write with an id may have several attempts in flight. Before an attempt withdraws the value, it makes
// sure that no other attempt has won or can still win: see [kv.Author.Claim].
var errRivalValue = errors.New("another value was written concurrently")

const (
	rivalPause   = 5 * time.Millisecond   // initial delay before a set-if-absent write checks again for competing values
	rivalTimeout = 500 * time.Millisecond // total wait for concurrent set-if-absent writers to withdraw their values
)

// noteRival returns nil if err only reports that a concurrent set-if-absent write has stored a value too, and
// records that conflict. It returns any other error unchanged.
func (rep *Replication) noteRival(err error) error {
	b, ok := errors.AsType[*message.SiblingError](err)
	if !ok {
		return err
	}
	rep.hasRival.Store(true)
	if !b.Oldest {
		rep.rivalWins.Store(true)
	}
	return nil
}

// awaitExclusive returns nil once w replicas have stored the write's exclusive (set-if-absent) values without
// a concurrent sibling.
func (rep *Replication) awaitExclusive(ctx context.Context) error {
	pause := rivalPause
	for waited := time.Duration(0); ; waited += pause {
		if !rep.hasRival.Load() && rep.isExclusiveHere() {
			return nil
		}
		if rep.rivalWins.Load() || waited > rivalTimeout {
			return errRivalValue
		}
		if err := rep.wr.pool.Sleep(ctx, pause); err != nil {
			return errRivalValue
		}
		pause = min(2*pause, rivalTimeout/8)
		rep.hasRival.Store(false)
		rep.beginBroadcast(new(Broadcast), rep.Plan)
		rep.sendAll()
		if err := rep.awaitBroadcast(ctx); err != nil {
			return err
		}
	}
}

// isExclusiveHere reports whether the local store is free of values that compete with this set-if-absent
// write.
//
// If the local commit is unfinished or has failed, it skips the check and returns true. That is safe, because
// this node then does not count toward w.
func (rep *Replication) isExclusiveHere() bool {
	if committed, err := rep.commit.result(); !committed || err != nil {
		return true
	}
	ownRecord, _, err := rep.wr.pool.Local.Read(kv.Slot{Partition: uint16(rep.Plan.Partition), Key: rep.Request.Key})
	if err != nil {
		return false
	}
	cutoff := ownRecord.Over(rep.wr.pool.Clock.Now())
	for _, m := range rep.Changes {
		if !rep.Request.isExclusive(m) {
			continue
		}
		r, _, err := rep.wr.pool.Local.Read(m.Slot)
		exclusive, first := r.Alone(m.Dot, cutoff)
		if !first {
			rep.rivalWins.Store(true)
		}
		if err != nil || !exclusive {
			return false
		}
	}
	return true
}

// isExclusive reports whether m is the result of one of the request's set-if-absent operations.
func (in *Request) isExclusive(m message.RecordChange) bool {
	for i := range in.Ops {
		if in.Ops[i].Exclusive && in.Ops[i].Item.Of(in.Key) == m.Slot.Key {
			return !m.Dot.IsZero()
		}
	}
	return false
}

// lostAttempt is an attempt at an exclusive (set-if-absent) write that has lost against a concurrent writer.
type lostAttempt struct {
	id     kv.WriteID
	claims map[message.Item]vclock.Dot
}

// withdrawValue removes the write's value from the record of an item.
func (l *lostAttempt) withdrawValue(item message.Item, r kv.Record) (kv.Record, error) {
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

// withdrawAndFail undoes a set-if-absent write that has lost against a concurrent one, and returns the error
// for the client.
func (rep *Replication) withdrawAndFail(ctx context.Context, pl quorum.Plan) error {
	e := &kv.Error{
		Code: kv.CodePrecondition, Outcome: kv.NotApplied, N: rep.Request.MaxN,
		Message: errRivalValue.Error() + ", and the write requires that the key has none: try again",
	}
	if err := rep.withdrawValues(ctx, pl); err != nil {
		e.Outcome = kv.Unknown
		e.Message += "; this value may not have been withdrawn: " + quorum.Describe(err)
	}
	return e
}

// withdrawValues undoes a set-if-absent write that was beaten by a concurrent writer. It leaves the values in
// place if another attempt with the same write id may still succeed.
func (rep *Replication) withdrawValues(ctx context.Context, pl quorum.Plan) (err error) {
	lost := &lostAttempt{id: rep.Request.WriteID, claims: make(map[message.Item]vclock.Dot)}
	for _, m := range rep.Changes {
		if rep.Request.isExclusive(m) {
			lost.claims[message.Item{Kind: m.Slot.Key.Kind, Name: m.Slot.Key.Item}] = m.Claim
		}
	}
	in := rep.followUp(message.VerbWithdraw, lost)
	if !lost.id.IsZero() {
		if in.PreRead, err = rep.storeAbandonMarkers(ctx, pl, lost); err != nil {
			return err
		}
	}
	return rep.storeFollowUp(ctx, pl, in)
}

// awaitWithdrawals lets the other attempts at a set-if-absent write finish after one has lost with the error err. Only the
// last attempt to give up can remove the value, so canceling it would leave the loser's value next to the winner's.
// The argument grace is the time that an attempt needs besides waiting for its rivals.
func (r *router) awaitWithdrawals(err error, grace time.Duration) {
	e, ok := errors.AsType[*kv.Error](err)
	mayRemain := ok && e.Code == kv.CodePrecondition && e.Outcome == kv.Unknown
	if !mayRemain || !slices.ContainsFunc(r.put.Ops, func(op message.Op) bool { return op.Exclusive }) {
		return
	}
	timer := r.wr.pool.AcquireTimer(rivalTimeout + grace)
	defer r.wr.pool.ReleaseTimer(timer)
	for r.openAttempts() > 0 {
		select {
		case <-r.calls.Results:
			r.calls.Open--
			r.inDoubt = true
		case <-timer.C:
			return
		}
	}
}

// storeAbandonMarkers is the first step in undoing a set-if-absent write that has lost to a concurrent
// writer. It marks this attempt as abandoned on the replicas, waits until w of them show the mark, and
// returns their replies.
//
// The caller must not undo the write if a retry of it can still win. The replies reveal any such retry,
// because it must have reached one of these replicas before the mark did.
func (rep *Replication) storeAbandonMarkers(ctx context.Context, pl quorum.Plan, lost *lostAttempt) (*read.Result, error) {
	in := rep.followUp(message.VerbAbandon, lost)
	if err := rep.storeFollowUp(ctx, pl, in); err != nil {
		return nil, err
	}
	for pause := rivalPause; ; pause = min(2*pause, rivalTimeout/8) {
		found, err := rep.wr.reader.Collect(ctx, pl, read.Request{Key: in.Key, Need: in.W, ItemQuery: in.ItemsToRead()})
		if err != nil {
			return nil, err
		}
		if holdsAbandonMarkers(&found, &in) {
			return &found, nil
		}
		if err := rep.wr.pool.Sleep(ctx, pause); err != nil {
			return nil, err
		}
	}
}

// followUp builds a cleanup write for a set-if-absent attempt that was beaten by a concurrent writer. The
// write applies verb to every item that the attempt set. VerbAbandon marks the attempt as given up, and
// VerbWithdraw removes its values.
func (rep *Replication) followUp(verb message.Verb, lost *lostAttempt) Request {
	in := Request{Put: rep.Request.Put, MaxN: rep.Request.MaxN, IsFirstAttempt: true, lost: lost}
	in.WriteID, in.Ops = kv.WriteID{}, nil
	in.Hedge = message.HedgeOff // no other replica would take it over from a stalled store
	for i := range rep.Request.Ops {
		if _, claimed := lost.claims[rep.Request.Ops[i].Item]; claimed {
			in.Ops = append(in.Ops, message.Op{Verb: verb, Item: rep.Request.Ops[i].Item})
		}
	}
	return in
}

// storeFollowUp stores a request from [Replication.followUp] on w replicas.
func (rep *Replication) storeFollowUp(ctx context.Context, pl quorum.Plan, in Request) error {
	var next *leaderlessWrite
	pre := rep.wr.newPreReader(&in, pl)
	err := pre.repeatUntilAssigned(ctx, func() error {
		next = rep.wr.newLeaderlessWrite(ctx, &pre)
		if err := next.enqueue(pl, next.assignAndSend); err != nil {
			return err
		}
		return next.sleepUntilAcksOrFault()
	})
	if err != nil || len(next.Changes) == 0 {
		return err
	}
	return next.CollectAcks(ctx)
}

// holdsAbandonMarkers reports whether w replicas have recorded that a set-if-absent write gave up after
// losing a race. The write is in.lost, and f holds the replicas' replies. A replica counts if it shows each
// of the write's values as abandoned or replaced.
func holdsAbandonMarkers(f *read.Result, in *Request) bool {
	t := f.Plan.NewTally(in.W)
	for i, r := range f.Replies {
		holds := r.Err == nil && r.InSync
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

// exclusiveDots returns the dots (versions) of the values that the write sets only if absent.
func (in *Request) exclusiveDots(made []message.RecordChange) (dots []vclock.Dot) {
	for i := range in.Ops {
		if !in.Ops[i].Exclusive {
			continue
		}
		at := slices.IndexFunc(made, func(m message.RecordChange) bool { return m.Slot.Key == in.Ops[i].Item.Of(in.Key) })
		if at >= 0 && !made[at].Dot.IsZero() {
			dots = append(dots, made[at].Dot)
		}
	}
	return dots
}

// exclusiveToken returns the context token for a set-if-absent write of the key's value. The token normally
// covers the whole record. But if this write is a retry, another client may have added a value since the
// first attempt. The token then covers no version, so that this client cannot overwrite a value that it has
// not seen.
func (in *Request) exclusiveToken(m message.RecordChange, reap uint64) vclock.Token {
	t := vclock.Token{Floor: m.Record.Clock, Reap: reap}
	foreign := func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && !in.isOwnVersion(v, m.Dot) }
	if !slices.ContainsFunc(m.Record.Live, foreign) {
		t.Seen = m.Record.Clock
	}
	return t
}

// createsValue reports whether the mutation is a set-if-absent write of the key's value, such as a request for a lock.
func (in *Request) createsValue() bool {
	return len(in.Ops) > 0 && in.Ops[0].Exclusive && in.Ops[0].Item.Kind == 0
}
