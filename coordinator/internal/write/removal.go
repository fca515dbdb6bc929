package write

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// A client's write id is stored even if its request changes nothing. Otherwise:
//
//  1. A client removes a missing member, and sends a retry because the reply is slow.
//  2. The reply to the first attempt arrives, and the client adds the member.
//  3. The retry arrives, looks like a new request, and removes the member.
//
// The ids that nodes issue, as for Redis commands, need no such write. A node knows which of its attempts are open, and does not
// reply before one has stored the id.

// hasClientID reports whether a client has chosen the id of a mutation at the key's home. The sender's own ids come from the
// same generator as AtHome.Since.
func (in *Request) hasClientID() bool {
	return !in.AtHome.ReplyID.IsZero() && !in.AtHome.ReplyID.SameMaker(in.AtHome.Since)
}

// NameClearReceipt returns the hidden item in which a leaderless deletion of collections stores its write id.
func NameClearReceipt(key kv.Key, id kv.WriteID) message.Item {
	at := key.Of(kv.ItemReceipt, "clear").Receipt(id)
	return message.Item{Kind: at.Kind, Name: at.Item}
}

// isClearBatch reports whether the mutation is one batch of a request with a write id that deletes whole collections. Such a
// request stores its id once, in the hidden item that the last operation of each batch names.
func (in *Request) isClearBatch() bool {
	last := len(in.Ops) - 1
	return last >= 0 && in.Ops[last].Verb == message.VerbRemove && in.Ops[last].Item.Kind == kv.ItemReceipt
}

// findClearTime returns when an attempt at the same leaderless deletion of collections stored its id, or 0 if none has. Unlike
// the time in the id, it does not depend on the client's clock.
func (m *mutator) findClearTime(held []kv.Record) kv.HLC {
	if !m.isClearBatch() || m.ReadSet != nil {
		return 0
	}
	return held[len(held)-1].LatestStamp()
}

// isWrittenAfterClear reports whether all data in live is newer than an earlier attempt at this deletion of collections.
func (m *mutator) isWrittenAfterClear(live kv.Record) bool {
	isOlder := func(v kv.Version) bool { return v.Value.Kind != kv.KindTombstone && v.Value.Stamp <= m.clearedAt }
	return m.clearedAt != 0 && len(live.Live) > 0 && !slices.ContainsFunc(live.Live, isOlder)
}

func (m *mutator) hasAttempt(held []kv.Record) bool {
	return slices.ContainsFunc(held, func(r kv.Record) bool { return len(r.Attempts(m.WriteID)) > 0 })
}

// chooseCutoff returns the time after which an attempt that may be late spares data. That is the time in its write id, unless a node
// has only passed a client's first attempt on to another replica. The read of a majority then shows that no attempt had been
// acknowledged before it, so a slow client clock need not make the removal skip anything.
func (m *mutator) chooseCutoff(held []kv.Record) time.Time {
	if m.FirstAttempt && m.OnlyRemoves() && m.W.IsMajority(m.N) && !m.mayBeOvertaken(held) && m.preReadAt.After(m.issuedAt()) {
		return m.preReadAt
	}
	return m.issuedAt()
}

// checkRemoved refuses a removal with a majority if its result, next, may still hold data from before the request began.
// An item with a concurrent increment stays as any concurrently written item does, and must not stop the removal of the others.
func (m *mutator) checkRemoved(op *message.Op, next kv.Record) error {
	switch {
	case m.author.First.IsZero() || !m.W.IsMajority(m.N) || !next.Shows(0):
		return nil
	case op.Item.Kind == 0 && next.SplitsCounter(nil, m.author.First):
		return errCounterMoved
	case m.mayBeForgotten:
		return errIDBehind
	}
	return nil
}
