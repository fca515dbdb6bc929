package write

import (
	"bytes"
	"cmp"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A home recognizes the attempts of one node by their ticket, and those that a client has sent through different nodes by their write
// id. This file looks for both.

// FindReply returns the reply that an earlier attempt at a procedure has stored in own, the record of its key. If there is none, an
// error says that the procedure must not run. retry may be nil.
func FindReply(pool *fanout.Pool, id kv.WriteID, retry *message.RetryInfo, own kv.Record) (reply []byte, ok bool, err error) {
	in := Step{ReplyID: id, Ticket: retry.GetTicket()}
	in.isAtHome, in.IsFirstAttempt, in.ClockOffset = true, !retry.MayHaveRunUnticketed(), pool.Clock.Ahead()
	in.updateClientID()
	reply, found, err := in.findReply(pool, id, own)
	return reply, found >= 0, err
}

// findReply returns the reply that an earlier attempt has stored, and the index of its record. If there is none, the index is -1, and
// an error says that the request must not run.
func (in *Step) findReply(pool *fanout.Pool, id kv.WriteID, records ...kv.Record) (reply []byte, at int, err error) {
	for i := range records {
		if reply, ok := records[i].Answered(id); ok {
			return reply, i, nil
		}
		reply, failed := in.findTicket(pool, &records[i])
		if reply != nil {
			return reply, i, nil
		}
		err = cmp.Or(err, failed)
	}
	now := pool.Clock.Time()
	for i := 0; i < len(records) && err == nil; i++ {
		err = in.CheckID(records[i], now)
	}
	return nil, -1, err
}

// findTicket returns the reply that a ledger in r has for the request, or nil. The error says that the request must not run.
func (in *Step) findTicket(pool *fanout.Pool, r *kv.Record) ([]byte, error) {
	t := in.Ticket
	if t == nil {
		return nil, nil
	}
	reply, state := r.FindTicket(t.ID)
	switch {
	case state == kv.TicketAnswered:
		return reply, nil
	case state == kv.TicketForgotten, t.ID.Compare(r.IDFloor) <= 0 && mayHaveMetOldHome(pool, t):
		return nil, forgottenIDError()
	case in.clientID().IsZero(): // ledgers expire, so check the age of the ticket in its place
		own := Request{Put: message.Put{WriteID: t.ID}, ClockOffset: in.ClockOffset}
		return nil, own.CheckID(kv.Record{}, pool.Clock.Time())
	}
	return nil, nil
}

// mayHaveMetOldHome reports whether a node may have been rolled back to release 0.8 since the ticket was issued. Such a home can discard a
// ledger, and leave only the floor of write ids. This node may have been paused meanwhile, and then knows nothing of the rollback.
func mayHaveMetOldHome(pool *fanout.Pool, t *kv.Ticket) bool {
	return pool.OldestRelease() < release.V09 || pool.Clock.Day().Sub(t.ID.Issued()) > 2*pool.Defaults.Timeout
}

// DecodeRefusal returns the error that a reply from [EncodeRefusal] stands for, and nil for any other reply.
func DecodeRefusal(reply []byte) error {
	code, isRefusal := bytes.CutPrefix(reply, []byte(refusalReply))
	if !isRefusal {
		return nil
	}
	return &kv.Error{Code: cmp.Or(kv.Code(code), kv.CodePrecondition), Outcome: kv.NotApplied, Final: true, Message: refusedBefore}
}

// applyPutOnce is applyPut at a home. It also recognizes an earlier attempt whose id the record has forgotten, or that was refused.
func (hw *HomeWrite) applyPutOnce(at message.SlotState) (Assignment, error) {
	in, own, now := &hw.Step, at.Records[0], hw.wr.pool.Clock.Time()
	if len(own.Attempts(in.WriteID)) > 0 {
		return applyPut(hw.Request, at, hw.wr.newActor, now)
	}
	byID, _ := own.Answered(in.WriteID)
	reply, err := in.findTicket(hw.wr.pool, &own)
	if err := cmp.Or(DecodeRefusal(byID), DecodeRefusal(reply), err); err != nil {
		return Assignment{}, err
	}
	if reply == nil {
		return applyPut(hw.Request, at, hw.wr.newActor, now)
	}
	dot, err := decodeDot(reply)
	a := assigner{Request: hw.Request}
	made := Assignment{record: own, dot: dot, token: a.tokenAfter(own, dot, now), repeated: true, reap: at.Reap}
	made.token.Reap = read.TokenReap(in.Token.Reap == read.NeverReaped, max(at.Reap, in.Token.Reap))
	return made, err
}

// encodeDot returns the reply that a put or delete leaves in its ledger, if it has a ticket. The reply has the form of a mutation's, in
// which garbage collection sees no data to erase.
func (in *Step) encodeDot(d vclock.Dot) []kv.Reply {
	if in.Ticket == nil {
		return nil
	}
	done := message.PutResult{Ops: []message.OpDone{{Number: kv.Number{Whole: int64(d.Actor)}}}, Expiry: int64(d.Counter)}
	return []kv.Reply{{Ticket: in.Ticket, Data: message.AppendOpResults(make([]byte, 0, 24), done)}}
}

func decodeDot(reply []byte) (vclock.Dot, error) {
	ops, counter, err := decodeReply(reply)
	if err != nil || len(ops) != 1 {
		return vclock.Dot{}, forgottenIDError()
	}
	return vclock.Dot{Actor: vclock.Actor(ops[0].Number.Whole), Counter: uint64(counter)}, nil
}
