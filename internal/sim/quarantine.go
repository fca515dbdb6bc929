package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
)

// quarantinedRecord is a record that a node has in quarantine.
type quarantinedRecord struct {
	m      *machine
	key    kv.Key
	record kv.Record
}

// restoreQuarantine does what a person might do at last who wants nothing lost: all that is
// still in quarantine is restored, and what has nothing to restore discarded.
// That replaces nothing, and shows nothing twice.
func (w *world) restoreQuarantine() {
	left := w.scanQuarantine()
	if len(left) == 0 || len(w.violations) > 0 {
		return
	}
	before, err := w.scanAllDisks()
	w.checkDiskError(err)
	given := make(map[kv.Key]kv.Record) // the values that were restored
	judged := make(map[kv.Key]bool)     // keys of which the node itself judged a record meanwhile
	for _, q := range left {
		judged[q.key] = w.restoreQuarantined(q, given) || judged[q.key]
	}
	if rest := w.scanQuarantine(); len(rest) > 0 {
		w.violatef("quarantine", "%d records are left of %d", len(rest), len(left))
	}
	w.waitForConvergence()
	after, err := w.scanAllDisks()
	w.checkDiskError(err)
	for k := range w.plan.Keys {
		if key := w.key(k); !judged[key] && !w.isTypedKey(k) { // the values of others name no operation
			w.checkRestored(k, mergeAll(before[key], nil), given[key], mergeAll(after[key], nil))
		}
	}
	typed := w.typedKeys()
	for _, key := range slices.SortedFunc(maps.Keys(after), kv.Key.Compare) {
		if typed[key.Own()] && key.Kind != kv.ItemReceipt && !judged[key] {
			w.checkRestoredItem(key, formatSingleValue(mergeAll(before[key], nil)), formatSingleValue(given[key]), formatSingleValue(mergeAll(after[key], nil)))
		}
	}
}

// scanQuarantine returns what the nodes have in quarantine, node by node.
func (w *world) scanQuarantine() (all []quarantinedRecord) {
	for _, m := range w.members() {
		w.checkDiskError(m.process.Store().ScanQuarantineAfter(0, kv.Key{}, func(slot kv.Slot, r kv.Record) error {
			all = append(all, quarantinedRecord{m, slot.Key, r})
			return nil
		}))
	}
	return all
}

// restoreQuarantined restores a record, and adds to given what was written, or discards it if
// it has nothing to restore. It reports whether the node was quicker and judged
// the record by itself.
func (w *world) restoreQuarantined(q quarantinedRecord, given map[kv.Key]kv.Record) (judged bool) {
	done, err := w.resolveQuarantined(q, "restore", q.m.process.Quarantine().Restore)
	if err != nil {
		return isNotFound(err)
	}
	for i, v := range q.record.Live {
		if done.Became[i] == quarantine.Restored {
			r := given[q.key]
			r.Live = append(r.Live, v)
			given[q.key] = r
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

// resolveQuarantined has the node do what a person decided.
func (w *world) resolveQuarantined(
	q quarantinedRecord, what string, do func(context.Context, kv.Key, string) (quarantine.Outcome, error),
) (done quarantine.Outcome, err error) {
	over := false
	name := fmt.Sprintf("%s %v in quarantine of %s", what, q.key, q.m.name)
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), healTimeout)
		defer cancel()
		done, err = do(ctx, q.key, q.record.Hash())
		w.sched.Post(name, func(uint64) { over = true })
	})
	w.sched.Run(func() bool { return over })
	w.sched.Tracef("%s: %v, removed=%v, %v", name, done.Became, done.Removed, err)
	if err != nil && !isNotFound(err) {
		w.violatef("quarantine", "%s on a healed cluster: %v", name, err)
	}
	return done, err
}

// checkRestored checks what a key shows once values were restored: what it showed
// before, and these, each once. What expires is left out: time has passed.
func (w *world) checkRestored(k int, before, given, after kv.Record) {
	values, _ := after.Visible(time.Now())
	shown := w.visibleWrites(k, after)
	if len(values) != len(shown.List()) {
		w.violatef("quarantine", "k%d shows a value twice, after some were restored: %v", k, shown.List())
	}
	want := w.visibleWrites(k, before).Union(w.visibleWrites(k, given))
	expires := func(id int) bool { return w.history.Ops[id].TTL != 0 }
	if !slices.Equal(slices.DeleteFunc(want.List(), expires), slices.DeleteFunc(shown.List(), expires)) {
		w.violatef("quarantine", "k%d showed %v; %v were restored; it shows %v", k,
			w.visibleWrites(k, before).List(), w.visibleWrites(k, given).List(), shown.List())
	}
}

// formatSingleValue is what a record shows that shows one value: an item, or a counter. No key ends
// here that has any.
func formatSingleValue(r kv.Record) string {
	if n, ok, err := r.Number(0); ok && err == nil {
		return n.String()
	}
	v, _ := r.Latest(0)
	return strconv.FormatUint(v.Value.Checksum, 16)
}

// checkRestoredItem checks what an item or a counter shows once it could be restored: what it
// showed before, or what was restored where it showed nothing.
func (w *world) checkRestoredItem(key kv.Key, before, given, after string) {
	want, nothing := before, formatSingleValue(kv.Record{})
	if given != nothing {
		want = given
		if before != nothing {
			w.violatef("quarantine", "%v showed %s, and %s was restored beside it", key, before, given)
		}
	}
	if after != want {
		w.violatef("quarantine", "%v showed %s; %s was restored; it shows %s", key, before, given, after)
	}
}
