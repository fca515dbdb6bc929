package totals

import (
	"time"

	"github.com/starling-kv/starling/kv"
)

// A phase describes a key's own record during a period in which nothing in it expires. It lasts until the next one begins.
type phase struct {
	from     int64  // in Unix seconds
	hasValue bool   // a client sees a value or a counter
	bytes    int64  // of the visible values, with their content types and metadata
	cutoff   kv.HLC // collection items that were written earlier have expired
	expiry   int64  // when the key will expire, in Unix milliseconds, or 0 if no expiry lies ahead
}

// appendPhases appends the phases of a key's own record, beginning with the one at the second from.
func appendPhases(dst []phase, r *kv.Record, lww bool, from int64) []phase {
	for from != never {
		dst = append(dst, describePhase(r, lww, from))
		next := int64(never)
		for i := range r.Live {
			if at := (r.Live[i].Value.Expires-1)/1000 + 1; at > from {
				next = min(next, at)
			}
		}
		from = next
	}
	return dst
}

func describePhase(r *kv.Record, lww bool, from int64) phase {
	now := time.Unix(from, 0)
	view := r.View(lww, now)
	p := phase{from: from, hasValue: view.Count() > 0, cutoff: view.Cutoff}
	if end := r.WithoutEnded(lww, kv.Instant(now.UnixMilli())).ValueEnd(); end > now.UnixMilli() {
		p.expiry = end
	}
	if p.hasValue {
		values, _ := r.Visible(now)
		for i := range values {
			p.bytes += measureValue(&values[i].Value)
		}
	}
	return p
}

// measureValue includes the content type and the metadata, whose size may far exceed that of the data.
func measureValue(v *kv.Sibling) int64 {
	size := int64(v.Length) + int64(len(v.ContentType))
	for _, m := range v.Meta {
		size += int64(len(m.Name) + len(m.Value))
	}
	return size
}

// dropPastPhases returns the phases that have not ended by now.
func dropPastPhases(phases []phase, now int64) []phase {
	for len(phases) > 1 && phases[1].from <= now {
		phases = phases[1:]
	}
	return phases
}

// keyState determines the size of a key from now on.
type keyState struct {
	name   string
	phases []phase
	items  []itemSum // the visible items in each phase; nil if the key has no collection
}

func (k keyState) measurePhase(i int) amount {
	p, items := k.phases[i], itemSum{}
	if k.items != nil {
		items = k.items[i]
	}
	size := amount{bytes: p.bytes + items.bytes}
	if p.hasValue || items.count > 0 {
		size.keys, size.bytes = 1, size.bytes+int64(len(k.name))
		if p.expiry != 0 {
			size.expiring, size.expiries = 1, p.expiry
		}
	}
	return size
}
