package reap

import (
	"cmp"
	"math"
	"time"

	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// NoteCommit schedules the scans that will find the garbage of a changed record. It must be called for every change of a local
// record, once [Local] shows the change. It reads no other record, and retains no argument.
func (r *Reaper) NoteCommit(partition uint16, key kv.Key, old, next *kv.Record) {
	hasReplies := key.Kind == 0 && next.MayHaveDataInReplies()
	if key.Kind == 0 && !hasReplies && r.isPermanent(next) {
		return
	}
	s := r.schedules.get(partition)
	if s == nil {
		return
	}
	at := positionOf(key)
	if hasReplies {
		s.markDue(at, next.LastAnswered().Add(r.IDMemory))
	}
	switch {
	case next.Absent():
		if key.Kind != 0 { // the key's own record or a counter may have waited for this item
			s.markDue(position{at.leaf, key.Own()}, immediately())
		}
		if counter, _, ok := key.Received(); ok {
			s.markDue(position{at.leaf, counter}, immediately())
		}
		return
	case key.Kind == kv.ItemReceipt:
		s.markDue(at, next.LatestStamp().Time().Add(r.IDMemory))
		return
	case key.Kind == 0:
		s.noteExpiry(at.leaf, next)
		s.markItemsDue(at, r.findItemsDue(old, next, r.Now()))
	case findFirstStamp(next) < findFirstStamp(old) && s.mayExpire(at.leaf, findFirstStamp(next)):
		s.markDue(at, r.Now().Add(r.getRescanDelay())) // only the key's own record tells whether the item expires
	}
	s.markDue(at, r.estimateDue(key, next))
}

// ScanAllAgain makes the next passes scan every record. It must be called after records were added without [Reaper.NoteCommit].
func (r *Reaper) ScanAllAgain() { r.rescans.Add(1) }

// estimateDue returns when a record must be scanned, regardless of other records, or zero if never.
func (r *Reaper) estimateDue(key kv.Key, record *kv.Record) time.Time {
	if r.isPermanent(record) {
		return time.Time{}
	}
	now := r.Now()
	due := r.nextDue(r.newSubject(key, *record), now)
	if len(record.Live) == 0 || len(record.Pending()) > 0 || r.mayTrim(record) {
		return earlierOf(due, now.Add(r.getRescanDelay()))
	}
	return due
}

func (r *Reaper) getRescanDelay() time.Duration {
	return min(r.Rescan, cmp.Or(r.Buckets().MinReapAfter(), r.Rescan))
}

// newSubject combines a record with the properties of its bucket.
func (r *Reaper) newSubject(key kv.Key, record kv.Record) subject {
	properties, _ := r.Buckets().Get(key.Bucket)
	return subject{
		key: key, record: record, reapAfter: properties.ReapAfter, lastWriteWins: r.LastWriteWins != nil && r.LastWriteWins(key.Bucket),
		isLinked: properties.IsLinked(), hasOldMember: r.OldestRelease != nil && r.OldestRelease() < release.V09,
	}
}

// isPermanent reports whether a record is one value without an expiry and with a short clock, as most are.
func (u Rules) isPermanent(r *kv.Record) bool {
	return len(r.Live) == 1 && r.Live[0].Value.Kind == kv.KindValue && r.Live[0].Value.Expires == 0 && r.Notes == nil &&
		r.ClockSize() < u.FoldEntries && !u.mayTrim(r) && len(r.Pending()) == 0
}

// mayTrim reports whether a record's clock is long enough for [Rules.evaluateBusy] to trim it, or is being trimmed.
func (u Rules) mayTrim(r *kv.Record) bool {
	size := r.ClockSize()
	spare := size - int(r.NMax)
	return spare > 0 && (spare >= min(u.FoldEntries/4, u.FoldTotals/2) || size > countEntries(r.Clock))
}

// findItemsDue returns when a change of a key's own record turns its items into garbage. It returns zero if they are
// already scheduled by then, so that other writes to a large key do not cause a scan of it.
func (u Rules) findItemsDue(old, next *kv.Record, now time.Time) (due time.Time) {
	if cut := next.Over(0); cut > old.Over(0) {
		due = cut.Time().Add(u.Skew)
	}
	for _, end := range [...]struct{ old, next int64 }{
		{old.End(), next.End()}, {old.ExplicitEnd(), next.ExplicitEnd()}, {old.SecondEnd(), next.SecondEnd()},
	} {
		isExtended := end.next > end.old && end.old > now.Add(u.Skew).UnixMilli()
		if end.next != 0 && end.next != end.old && !isExtended {
			due = earlierOf(due, time.UnixMilli(end.next).Add(u.Skew))
		}
	}
	return due
}

// findFirstStamp returns the timestamp of a record's oldest sibling, or the end of time if it has none.
func findFirstStamp(r *kv.Record) kv.HLC {
	first := kv.HLC(math.MaxUint64)
	for i := range r.Live {
		first = min(first, r.Live[i].Value.Stamp)
	}
	return first
}
