package write

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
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
// same generator as [Step.Since].
func (in *Step) hasClientID() bool {
	return !in.ReplyID.IsZero() && !in.ReplyID.SameMaker(in.Since)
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
	if !m.isClearBatch() {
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

// chooseCutoff returns the time after which an attempt spares data, or zero if it spares none. A retry that finds no other attempt
// replaces what it has read, as an overwrite does. Below a majority, that read can miss an acknowledged attempt, so the mutation also
// spares what was written after a node forwarded it.
func (m *mutator) chooseCutoff(held []kv.Record) time.Time {
	switch {
	case m.WriteID.IsZero():
		return time.Time{}
	case (!m.IsFirstAttempt || m.OnlyRemoves()) && m.hasAttempt(held):
		return m.findAttemptTime(held)
	case m.IsFirstAttempt && m.mayMutateAlone() && !m.hasReadQuorum():
		return m.forwardedAt
	case m.IsFirstAttempt && (!m.confirmsValues || m.wouldLeaveSiblings()):
		return time.Time{}
	}
	var latest kv.HLC
	for i := range held {
		latest = max(latest, m.PreRead.RecordAt(i).Merged.LatestStamp())
	}
	if !m.PreRead.HasReplyFrom(m.self) { // the other replicas have replied before the local disk
		latest = m.now
	}
	if m.needsMajority() {
		return latest.Time()
	}
	return chooseEarlier(m.forwardedAt, latest.Time())
}

// wouldLeaveSiblings reports whether concurrent values that the mutation spares would stay visible beside its own.
func (m *mutator) wouldLeaveSiblings() bool {
	return m.policy == bucket.Siblings && !m.OnlyRemoves() && !m.mayHideRivals()
}

// findAttemptTime returns when another attempt was applied to some of the records. If all that it wrote has been replaced, only the
// time in the id is left.
func (m *mutator) findAttemptTime(held []kv.Record) time.Time {
	for _, r := range held {
		if i := slices.IndexFunc(r.Live, func(v kv.Version) bool { return v.Value.WriteID == m.WriteID }); i >= 0 {
			return r.Live[i].Value.Stamp.Time()
		}
	}
	return m.issuedAt()
}

// chooseAuthor adjusts the cutoff for an operation that sets or removes the record live.
//
// A sum of increments cannot be divided at the cutoff, so a removal takes all of it rather than none.
//
// A new value hides older ones through its timestamp, whether or not it replaces them. A retry therefore leaves those that are newer
// than its id, which keeps the retries of two writes from replacing each other's first attempts.
func (m *mutator) chooseAuthor(op *message.Op, live kv.Record) kv.Author {
	by := m.author
	staysVisible := func(v kv.Version) bool {
		return v.Value.Kind == kv.KindTotal || v.Value.Kind == kv.KindEnd || (op.Item.Kind == 0 && m.policy == bucket.Siblings)
	}
	isRetriedSet := op.Verb == message.VerbSet && !m.IsFirstAttempt
	switch {
	case by.First.IsZero():
	case op.Verb == message.VerbRemove && live.SplitsCounter(nil, by.First):
		by.First = m.now.Time()
	case isRetriedSet && len(live.Live) < message.SiblingsWarn && !slices.ContainsFunc(live.Live, staysVisible):
		by.First = chooseEarlier(by.First, m.issuedAt())
	}
	return by
}
