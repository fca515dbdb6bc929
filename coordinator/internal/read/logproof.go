package read

import (
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// logProof lets [Reader.ReadValues] read a bucket that is one group, such as a standalone Redis database. It is zero for
// other buckets.
//
// There, equal copies of a key prove too little, because a write is acknowledged once a quorum has it in the group's log
// record. So, as in [Result.showsWholeSteps], each replica must also have the same log record before and after it reads the
// keys, and that record must list no write of them.
type logProof struct {
	slot   kv.Slot
	record kv.Record
	digest uint64 // 0 if the group has been idle for so long that its log record was garbage-collected
	reap   uint64 // in that case, this node's round of garbage collection before it read the keys
}

func (p *logProof) isNeeded() bool { return p.slot.Key.Name != "" }

// encloseKeys adds the log record before and after the keys for a replica, which reads them in order. It also returns the
// new index of the first key.
func (p *logProof) encloseKeys(keys []message.KeyDigest) (all []message.KeyDigest, first int) {
	if !p.isNeeded() {
		return keys, 0
	}
	log := message.KeyDigest{Name: p.slot.Key.Name, Digest: p.digest}
	return append(slices.Insert(keys, 0, log), log), 1
}

// readLog sets vr.log before the keys are read. It returns false if they must be left to the general path.
func (vr *valueReader) readLog() (ok bool) {
	if !kv.IsOneGroup(vr.bucket) {
		return true
	}
	pool, p, key := vr.rd.pool, &vr.log, kv.Key{Bucket: vr.bucket}.Log()
	partition := vr.view.Partition(key.Hash())
	if !vr.view.Owns(pool.Self, partition, vr.options.N) {
		return false
	}
	p.slot = kv.Slot{Partition: uint16(partition), Key: key}
	if p.record, p.digest, ok = pool.Matcher.ReadSettled(vr.view.Digest(), p.slot); ok && p.digest == 0 {
		var err error
		_, p.reap, err = pool.Local.Read(p.slot)
		return err == nil
	}
	// During writes, the replicas' log records differ too often for the attempt to pay off for one key.
	return ok && (len(vr.reads) > 1 || len(p.record.Pending()) == 0)
}

// hasLogChanged is called after this node has read the keys.
func (vr *valueReader) hasLogChanged() bool {
	if !vr.log.isNeeded() {
		return false
	}
	_, digest, ok := vr.rd.pool.Matcher.ReadSettled(vr.view.Digest(), vr.log.slot)
	return !ok || digest != vr.log.digest
}

// mayHaveMissedLog is called after the replies. It reports whether a log record that all replicas found absent may have been
// garbage-collected during the read. The result could then be stale:
//
//  1. Replicas B and C commit a write. This node has missed it, and reads the old value and no log record.
//  2. The write is applied here and at C, and the log record is trimmed and garbage-collected.
//  3. B, which has missed the apply, confirms the old value and the absence of the log record.
//
// No replica removes a record before all others have raised their round, so this node notices step 2.
func (vr *valueReader) mayHaveMissedLog() bool {
	if !vr.log.isNeeded() || vr.log.digest != 0 {
		return false
	}
	_, reap, err := vr.rd.pool.Local.Read(vr.log.slot)
	return err != nil || reap != vr.log.reap
}
