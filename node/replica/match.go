package replica

import (
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// ReadSettled implements the method of [message.Matcher].
func (r *Replica) ReadSettled(fence uint64, own kv.Slot) (rec kv.Record, digest uint64, ok bool) {
	v, err := r.checkFence(fence)
	if err != nil {
		return rec, 0, false
	}
	if kv.IsOneGroup(own.Key.Bucket) && own.Key == own.Key.Log() {
		return r.readSettledLog(&v, own)
	}
	digest, ok = r.readSettled(&v, own, 0, &rec)
	return rec, digest, ok
}

// readSettledLog is ReadSettled for a log record, which every read of its group needs. It shares the decoded record with
// [Replica.readLog].
func (r *Replica) readSettledLog(v *ring.View, own kv.Slot) (rec kv.Record, digest uint64, ok bool) {
	var known logSnapshot
	if last := r.busyLog.Load(); last != nil {
		known = *last
	}
	if digest, ok = r.readSettled(v, own, known.digest, &rec); digest == known.digest {
		return known.record, digest, ok
	}
	if digest != 0 && kv.SizeHint(rec) <= pageBytes {
		r.busyLog.Store(&logSnapshot{rec, digest})
	}
	return rec, digest, ok
}

// Match reports for which keys this node has a settled copy of the sender's record. It does not block.
func (r *Replica) Match(req *message.MatchRequest) (reply message.MatchReply, err error) {
	r.clock.Hear(req.Clock)
	v, err := r.checkFence(req.Fence)
	if err != nil {
		return reply, err
	}
	reply.Same = make([]bool, len(req.Keys))
	var rec kv.Record
	for i, k := range req.Keys {
		digest, ok := r.readSettled(&v, slotOf(v, kv.Key{Bucket: req.Bucket, Name: k.Name}, 0), k.Digest, &rec)
		reply.Same[i] = ok && digest == k.Digest
	}
	if r.clock.Runs() {
		reply.Clock = r.clock.Now()
	}
	_, err = r.checkFence(req.Fence) // a new view may have moved the later keys away
	return reply, err
}

// readSettled reads a record into rec, unless it has the known digest, and reports whether the copy is settled. It
// makes the checks of [Replica.FetchNow] and [Replica.reportUnproven], and gives up wherever those have more to do.
func (r *Replica) readSettled(v *ring.View, own kv.Slot, known uint64, rec *kv.Record) (digest uint64, ok bool) {
	wasInSync := r.isInSync(*v, own)
	var err error
	if *rec, digest, err = r.getIfChanged(own, known, true); err != nil {
		return 0, false
	}
	if isCopy(rec.Mine) && digest == known { // the check of a copy needs its epoch, which was not decoded
		return r.readSettled(v, own, 0, rec)
	}
	isUnproven := r.store.AwaitsSync(own) || (isCopy(rec.Mine) && rec.HomeNumber() < r.HomeEpoch(own.Partition))
	if isUnproven || (digest == 0 && !r.isCertainlyAbsent(own)) {
		return 0, false
	}
	return digest, wasInSync && r.isInSync(*v, own)
}

// isCertainlyAbsent reports whether a key without a record has neither lost that record, nor has any items.
func (r *Replica) isCertainlyAbsent(own kv.Slot) bool {
	counts, err := r.countItems(own, message.ItemKinds, true)
	mayHaveItems := slices.ContainsFunc(counts, func(n message.ItemCount) bool { return !n.Known || n.Records > 0 })
	return err == nil && !mayHaveItems && !r.store.MayHold(own)
}
