package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
)

// quarantinedRecord is a record that a node has set aside in quarantine after a disk rollback.
type quarantinedRecord struct {
	m      *machine
	key    kv.Key
	record kv.Record
}

// restoreQuarantine acts as an operator who wants to lose no data. It restores every record that is still in
// quarantine, and discards those that have nothing to restore. It then checks that no value was replaced or
// duplicated.
func (w *world) restoreQuarantine() {
	left := w.scanQuarantine()
	if len(left) == 0 || len(w.violations) > 0 {
		return
	}
	before, err := w.scanAllDisks()
	w.checkDiskError(err)
	restored := make(map[kv.Key]kv.Record) // the restored values, by key
	resolved := make(map[kv.Key]bool)      // keys whose record had already left quarantine, so nothing was restored
	for _, q := range left {
		resolved[q.key] = w.restoreQuarantined(q, restored) || resolved[q.key]
	}
	if rest := w.scanQuarantine(); len(rest) > 0 {
		w.violatef("quarantine", "%d of %d records are still in quarantine", len(rest), len(left))
	}
	w.waitForConvergence()
	after, err := w.scanAllDisks()
	w.checkDiskError(err)
	for k := range w.plan.Keys {
		if key := w.key(k); !resolved[key] && !w.isTypedKey(k) { // skip counters and hashes, whose values cannot be traced to one write
			w.checkRestored(k, mergeAll(before[key], nil), restored[key], mergeAll(after[key], nil))
		}
	}
	typed := w.typedKeys()
	for _, key := range slices.SortedFunc(maps.Keys(after), kv.Key.Compare) {
		if typed[key.Own()] && key.Kind != kv.ItemReceipt && !resolved[key] {
			w.checkRestoredItem(key, mergeAll(before[key], nil), restored[key], mergeAll(after[key], nil))
		}
	}
}

// scanQuarantine returns the quarantined records of all members, node by node.
func (w *world) scanQuarantine() (all []quarantinedRecord) {
	for _, m := range w.members() {
		w.checkDiskError(m.process.Store().ScanQuarantineAfter(0, kv.Key{}, func(slot kv.Slot, r kv.Record) error {
			all = append(all, quarantinedRecord{m, slot.Key, r})
			return nil
		}))
	}
	return all
}

// listQuarantinedWrites returns the writes of plain values that each member has in quarantine.
func (w *world) listQuarantinedWrites() map[check.NodeKey]check.IDSet {
	writes := make(map[check.NodeKey]check.IDSet)
	for _, q := range w.scanQuarantine() {
		for k := range w.plan.Keys {
			if q.key == w.key(k) && !w.isTypedKey(k) {
				writes[check.NodeKey{Node: q.m.name, Key: k}] = w.liveIDs(k, q.record)
			}
		}
	}
	return writes
}

// restoreQuarantined acts as an operator who recovers one record that a node has set aside (quarantined)
// after a disk rollback. It restores the record's values, adds them to the given map, and discards whatever
// is left. It returns true if the record was no longer in quarantine.
func (w *world) restoreQuarantined(q quarantinedRecord, restored map[kv.Key]kv.Record) (resolved bool) {
	done, err := w.resolveQuarantined(q, "restore", q.m.process.Quarantine().Restore)
	if err != nil {
		return isNotFound(err)
	}
	for i, v := range q.record.Live {
		if done.Results[i] == quarantine.Restored {
			r := restored[q.key]
			r.Live = append(r.Live, v)
			restored[q.key] = r
			w.restored++
		}
	}
	if !done.Removed {
		_, err = w.resolveQuarantined(q, "discard", q.m.process.Quarantine().Discard)
	}
	return isNotFound(err)
}

func isNotFound(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == kv.CodeNotFound
}

// resolveQuarantined calls do, which restores or discards a quarantined record, and runs the cluster until
// the call returns.
func (w *world) resolveQuarantined(
	q quarantinedRecord, what string, do func(context.Context, kv.Key, string) (quarantine.Outcome, error),
) (done quarantine.Outcome, err error) {
	finished := false
	name := fmt.Sprintf("%s %v in quarantine of %s", what, q.key, q.m.name)
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), healTimeout)
		defer cancel()
		done, err = do(ctx, q.key, q.record.Hash())
		w.sched.Post(name, func(uint64) { finished = true })
	})
	w.sched.Run(func() bool { return finished })
	w.sched.Tracef("%s: %v, removed=%v, %v", name, done.Results, done.Removed, err)
	if err != nil && !isNotFound(err) {
		w.violatef("quarantine", "%s failed on a healed cluster: %v", name, err)
	}
	return done, err
}

// checkRestored checks that, after a restore from quarantine, a key shows its previous values and the
// restored ones, each exactly once. It ignores values with a TTL, which may have expired in the meantime.
func (w *world) checkRestored(k int, before, restored, after kv.Record) {
	values, _ := after.Visible(time.Now())
	shown := w.visibleWrites(k, after)
	if len(values) != len(shown.List()) {
		w.violatef("quarantine", "k%d shows a value twice after the restore: %v", k, shown.List())
	}
	want := w.visibleWrites(k, before).Union(w.visibleWrites(k, restored))
	expires := func(id int) bool { return w.history.Ops[id].TTL != 0 }
	if !slices.Equal(slices.DeleteFunc(want.List(), expires), slices.DeleteFunc(shown.List(), expires)) {
		w.violatef("quarantine", "k%d showed %v and %v were restored, but it now shows %v", k,
			w.visibleWrites(k, before).List(), w.visibleWrites(k, restored).List(), shown.List())
	}
}

// formatSingleValue returns a comparable string for the single value of a collection item or a counter. It
// ignores expiry, because plans set no TTL on such keys.
func formatSingleValue(r kv.Record) string {
	if n, ok, err := r.Number(0); ok && err == nil {
		return n.String()
	}
	v, _ := r.Latest(0)
	return strconv.FormatUint(v.Value.Checksum, 16)
}

// checkRestoredItem checks a collection item or a counter after a restore from quarantine. If the item had a
// value before the restore, that value must be unchanged, unless a linearizable counter got a newer one. Otherwise
// the item must have the restored value, if there is one.
func (w *world) checkRestoredItem(key kv.Key, old, written, final kv.Record) {
	before, restored, after := formatSingleValue(old), formatSingleValue(written), formatSingleValue(final)
	// A linearizable bucket stores a counter as a plain value, and the newer of two plain values wins.
	isNewerValue := key.Kind == 0 && old.Home != nil && written.LatestStamp() > old.LatestStamp()
	// Without a home, a procedure stores its number as a plain value. A restore then adds a sibling, as it does for any such value.
	isSibling := key.Kind == 0 && old.Home == nil && !old.HasCounterOrExpiry() && !written.HasCounterOrExpiry() && keepsValues(final, old)
	want, nothing := before, formatSingleValue(kv.Record{})
	if restored != nothing {
		want = restored
		if before != nothing && !isNewerValue && !isSibling {
			w.violatef("quarantine", "%v already had the value %s, but %s was restored as well", key, before, restored)
		}
	}
	if after != want {
		w.violatef("quarantine", "%v showed %s and %s was restored, but it now shows %s", key, before, restored, after)
	}
}

// keepsValues reports whether after still holds every value of before.
func keepsValues(after, before kv.Record) bool {
	return !slices.ContainsFunc(before.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && !after.Holds(v.Dot) })
}
