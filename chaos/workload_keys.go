package chaos

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

// trackedKey is a key, or a member of a set, together with its history. workload.mu guards the history.
type trackedKey struct {
	history.Key

	set string // name of the set that contains this member; empty for a plain key
}

func (w *workload) keyOf(name string) kv.Key { return kv.Key{Bucket: w.bucket, Name: name} }

// nextName returns an unused key name. Every second name has noIDSuffix. The caller must hold w.mu.
func (w *workload) nextName(prefix string) string {
	if w.lastName++; w.lastName%2 == 0 {
		return prefix + strconv.Itoa(w.lastName) + noIDSuffix
	}
	return prefix + strconv.Itoa(w.lastName)
}

// newKey returns a new key that will be written only once. If set is not empty, it returns a new member of
// that set instead.
func (w *workload) newKey(set string) *trackedKey {
	w.mu.Lock()
	defer w.mu.Unlock()
	k := &trackedKey{history.Key{Name: w.nextName("k")}, set}
	w.keys = append(w.keys, k)
	return k
}

// pickRegister returns a random register, which is a key that many clients overwrite. A few registers are
// hot, so that writes conflict. The others are written rarely and last through many faults.
func (w *workload) pickRegister() *trackedKey {
	at := rand.IntN(len(w.registers))
	if rand.IntN(2) == 0 {
		at %= 4
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if k := w.registers[at]; k == nil || len(k.Writes) == history.MaxWrites {
		w.registers[at] = &trackedKey{Key: history.Key{Name: w.nextName("r"), Register: true}}
		w.keys = append(w.keys, w.registers[at])
	}
	return w.registers[at]
}

// valueOf returns the value for the given write to a key. One value in 16 is large enough that nodes store it
// outside its record.
func valueOf(key kv.Key, write int) []byte {
	unit := fmt.Appendf(nil, "%d %s;", write, key.Name)
	if (key.Hash()+uint64(write))%16 == 0 {
		return bytes.Repeat(unit, 1+kv.InlineLimit/len(unit))
	}
	return bytes.Repeat(unit, 4)
}

// identifyWrites returns the writes that produced the given siblings. It also reports whether any sibling
// differs from every value that the workload writes.
func identifyWrites(key kv.Key, siblings []client.Sibling) (shown history.IDs, garbled bool) {
	for _, s := range siblings {
		text, _, _ := bytes.Cut(s.Data, []byte(" "))
		write, err := strconv.ParseUint(string(text), 10, 8)
		if err != nil || write >= history.MaxWrites || !bytes.Equal(s.Data, valueOf(key, int(write))) {
			garbled = true
			continue
		}
		shown |= history.SingleID(int(write))
	}
	return shown, garbled
}

// readResult holds the writes that a read returned, and the causal context with which a later write replaces
// them.
type readResult struct {
	ids     history.IDs
	context string
}

func (w *workload) hashOf(k *trackedKey) uint64 {
	if k.set != "" {
		return 0
	}
	return w.keyOf(k.Name).Hash()
}

// readKey reads a key with the options in r. If the read succeeds, it completes r and adds it to the key's
// history.
func (w *workload) readKey(ctx context.Context, h *host, k *trackedKey, r history.Read) (s readResult, err error) {
	options := strictRead
	options.Monotonic = r.Monotonic
	r.Span, err = w.timeRequest(ctx, h, w.hashOf(k), func(ctx context.Context) error {
		if k.set != "" {
			has, err := h.client.Set(w.keyOf(k.set)).Has(ctx, k.Name, options)
			if has {
				r.Returned = history.SingleID(0)
			}
			return err
		}
		o, err := h.client.Get(ctx, w.keyOf(k.Name), options)
		if client.IsNotFound(err) {
			o.Context, err = client.ContextOf(err), nil
		}
		s.context = o.Context
		r.Returned, r.Corrupt = identifyWrites(w.keyOf(k.Name), o.Siblings)
		return err
	})
	if err != nil {
		return s, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	k.Reads, s.ids = append(k.Reads, r), r.Returned
	return s, nil
}

// writeKey overwrites or deletes the values that the read s returned, and records the outcome in the key's
// history. It does nothing if the history already has the maximum number of writes.
func (w *workload) writeKey(ctx context.Context, h *host, k *trackedKey, s readResult, remove bool) error {
	w.mu.Lock()
	id := len(k.Writes)
	if id == history.MaxWrites {
		w.mu.Unlock()
		return nil
	}
	k.Writes = append(k.Writes, history.Write{Seen: s.ids, Delete: remove})
	w.mu.Unlock()
	options := strictWrite
	options.Context, options.Blind = s.context, s.context == "" && k.set == ""
	span, err := w.timeRequest(ctx, h, w.hashOf(k), func(ctx context.Context) (err error) {
		switch key := w.keyOf(k.Name); {
		case k.set != "" && remove:
			_, err = h.client.Set(w.keyOf(k.set)).Remove(ctx, []string{k.Name}, options)
		case k.set != "":
			_, err = h.client.Set(w.keyOf(k.set)).Add(ctx, []string{k.Name}, options)
		case remove:
			_, err = h.client.Delete(ctx, key, options)
		default:
			_, err = h.client.Put(ctx, key, client.Value{Data: valueOf(key, id)}, options)
		}
		return err
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	k.Writes[id].Span, k.Writes[id].Outcome = span, outcomeOf(err)
	return err
}

// writeNewKey writes k for the first time. If the write is acknowledged, later operations may read or delete
// the key.
func (w *workload) writeNewKey(ctx context.Context, h *host, k *trackedKey) {
	if w.writeKey(ctx, h, k, readResult{}, false) != nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.old = append(w.old, k)
}

// pickOld returns a random write-once key that was acknowledged, or nil if there is none. Half of the time it
// picks a recent key. If take is set, the key is not returned again.
func (w *workload) pickOld(take bool) *trackedKey {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := len(w.old)
	if n == 0 {
		return nil
	}
	at := n - 1 - rand.IntN([]int{n, min(n, 500)}[rand.IntN(2)])
	k := w.old[at]
	if take {
		w.old[at], w.old = w.old[n-1], w.old[:n-1]
	}
	return k
}

func (w *workload) readOld(ctx context.Context, h *host) (err error) {
	if k := w.pickOld(false); k != nil {
		_, err = w.readKey(ctx, h, k, history.Read{})
	}
	return err
}

// deleteOld deletes a write-once key. The key is never written again, so its tombstone is garbage-collected
// while stale copies of the value may still exist.
func (w *workload) deleteOld(ctx context.Context, h *host) {
	if k := w.pickOld(true); k != nil {
		if s, err := w.readKey(ctx, h, k, history.Read{}); err == nil && s.ids != 0 {
			_ = w.writeKey(ctx, h, k, s, true) // the outcome is recorded in the history
		}
	}
}

// updateRegister reads a register, and then overwrites or deletes the values that it has read.
func (w *workload) updateRegister(ctx context.Context, h *host) {
	k := w.pickRegister()
	s, err := w.readKey(ctx, h, k, history.Read{})
	if err != nil {
		return
	}
	err = w.writeKey(ctx, h, k, s, s.ids != 0 && rand.IntN(8) == 0)
	// Inspect the replica's dots (write identifiers) right away. A value with a duplicate dot would be
	// overwritten long before the final check.
	if err == nil && h.admin != "" {
		var held struct {
			Record *kvjson.Record `json:"record"`
		}
		if w.t.getJSON(ctx, h.admin+"/replica/"+w.bucket+"/"+k.Name, &held) == nil && held.Record != nil {
			w.observeDots(held.Record)
		}
	}
}

func (w *workload) observeDots(r *kvjson.Record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range r.Siblings {
		if s.Kind == kvjson.KindName(kv.KindValue) || s.Kind == kvjson.KindName(kv.KindTombstone) {
			w.dots.Observe(recordName(r), fmt.Sprintf("%s:%d", s.Dot.Actor, s.Dot.Counter), s.Kind+" "+s.Checksum)
		}
	}
}

func recordName(r *kvjson.Record) string {
	if r.Kind == "" {
		return r.Bucket + "/" + r.Key
	}
	return r.Bucket + "/" + r.Key + " " + r.Kind + " " + r.Item
}
