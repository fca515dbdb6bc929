package sim

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// The kinds of operation on what merges by itself.
const (
	Count  Kind = "count"  // adds to a counter what no other adds
	Note   Kind = "note"   // sets a field to a value of its own
	Strike Kind = "strike" // removes a field
	Look   Kind = "look"   // reads the counter and the fields
	Lay    Kind = "lay"    // puts a number beside the counter
)

func (k Kind) typed() bool {
	return k == Count || k == Note || k == Strike || k == Look || k == Lay || k == Copy || k.takes()
}

// fields is how many fields a typed key has.
const fields = 2

// shares is how many increments a counter can tell apart: each adds to two bits of its
// own, so that one that counts twice shows.
const shares = 29

// laid is the number that is put beside counters.
const laid = 1 << (2 * shares)

// counted has several clients change a counter and two fields through several nodes,
// beside all other faults of the plan.
func (s *stage) counted() {
	counts := 0
	for range 8 + s.rng.IntN(24) {
		kind := []Kind{Count, Count, Note, Note, Strike, Look, Look, Look}[s.rng.IntN(8)]
		o := s.op(s.between(0, 3*time.Second), kind, s.rng.IntN(s.Nodes), 2)
		o.Client += s.rng.IntN(3)
		o.Context, o.Slot = NoContext, s.rng.IntN(fields)
		if kind == Count {
			o.Slot = counts % shares
			counts++
		}
		if kind != Look {
			o.WriteID = s.flip()
			o.Retry = o.WriteID && s.flip()
		}
	}
	for range s.rng.IntN(3) {
		o := s.op(s.between(0, 3*time.Second), Lay, s.rng.IntN(s.Nodes), 2)
		o.Client, o.Context = o.Client+s.rng.IntN(3), NoContext
	}
}

func (a *attempt) typedRequest() func(*coordinator.Coordinator) answer {
	r, key := a.record, a.put.Key
	if r.Kind == Take || r.Kind == Copy || r.Kind == Shift {
		return a.run()
	}
	if r.Kind == Look {
		look := lookAt(key)
		look.Options = r.options()
		return func(c *coordinator.Coordinator) (ans answer) {
			if r.batched() {
				one := &coordinator.Request{Look: look}
				c.Batch(context.Background(), []*coordinator.Request{one})
				ans.looked, ans.err = one.Looked, one.Err
				return ans
			}
			ans.looked, ans.err = c.Look(context.Background(), look)
			return ans
		}
	}
	if r.Kind == Lay {
		put := coordinator.Put{Key: key, Options: r.options(), WriteID: r.writeID, Value: strconv.AppendInt(nil, laid, 10)}
		return func(c *coordinator.Coordinator) (ans answer) {
			ans.done, ans.err = c.Put(context.Background(), put)
			return ans
		}
	}
	op := map[Kind]coordinator.Op{
		Count:  {Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1 << (2 * r.Slot)}},
		Note:   {Verb: coordinator.VerbSet, Item: field(r.Slot), Value: r.value()},
		Strike: {Verb: coordinator.VerbRemove, Item: field(r.Slot)},

		Increment: {Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}, Whole: true},
	}[r.Kind]
	edit := coordinator.Edit{Key: key, Options: r.options(), WriteID: r.writeID, Ops: []coordinator.Op{op}}
	return func(c *coordinator.Coordinator) (ans answer) {
		if r.batched() {
			edit.Premise = coordinator.PremiseAny
			one := &coordinator.Request{Changes: true, Edit: edit}
			c.Batch(context.Background(), []*coordinator.Request{one})
			ans.done.Acked, ans.done.Ops, ans.err = one.Edited.Acked, one.Edited.Ops, one.Err
			return ans
		}
		done, err := c.Edit(context.Background(), edit)
		ans.done.Acked, ans.done.Ops, ans.err = done.Acked, done.Ops, err
		return ans
	}
}

// batched reports whether an operation takes the way of several that come together.
func (r *record) batched() bool { return r.ID%2 == 1 }

func field(i int) coordinator.Item {
	return coordinator.Item{Kind: kv.ItemHash, Name: "f" + strconv.Itoa(i)}
}

func lookAt(key kv.Key) coordinator.Look {
	l := coordinator.Look{Key: key}
	for i := range fields {
		l.Items = append(l.Items, field(i))
	}
	return l
}

func (a *attempt) acceptTyped(ans answer) {
	w, r := a.client.w, a.record
	if r.Kind == Look {
		w.checkLooked(r, ans.looked)
		return
	}
	if r.Kind == Copy {
		a.acceptCopy(ans.program)
		return
	}
	if ans.program == torn {
		r.outcome = Failed
		w.violations = append(w.violations, w.history.checkWhole(r)...)
		return
	}
	if r.Kind.takes() {
		if r.Kind != Increment {
			r.sum, _ = strconv.ParseUint(ans.program, 10, 64)
		} else {
			r.sum = uint64(ans.done.Ops[0].Number.Whole)
		}
		w.gate.notef("#%d was given %d", r.ID, r.sum)
		w.violations = append(w.violations, w.history.checkTaken(r)...)
		return
	}
	r.acked = ans.done.Acked
}

// typedKey reports whether the operations on a key are typed.
func (w *world) typedKey(k int) bool {
	return slices.ContainsFunc(w.plan.Ops, func(o Op) bool { return o.Key == k && o.Kind.typed() })
}

// judgeTyped looks at a key through every node of a healed cluster.
func (w *world) judgeTyped(k int) {
	for _, m := range w.members() {
		var got coordinator.Looked
		var err error
		done := false
		w.requests.Go(func() {
			l := lookAt(w.key(k))
			l.R = coordinator.All
			if w.lists(k) {
				l.Items = []coordinator.Item{listItem(0)}
			}
			if got, err = m.process.Coordinator().Look(context.Background(), l); err == nil && w.lists(k) {
				got, err = asNumber(got)
			}
			w.gate.post(fmt.Sprintf("final look at k%d", k), func(uint64) { done = true })
		})
		w.gate.run(func() bool { return done })
		if err != nil {
			w.violatef("availability", "k%d: a look through %s on a healed cluster: %v", k, m.name, err)
			continue
		}
		w.checkLooked(&record{Op: Op{Key: k, Kind: Look, N: 3, R: 3}, begin: w.history.moment()}, got)
	}
}

// checkLooked judges what a look shows.
func (w *world) checkLooked(r *record, got coordinator.Looked) {
	h := w.history
	if got.Own.There {
		sum, err := strconv.ParseUint(string(got.Own.Data), 10, 64)
		if err != nil {
			w.violatef("set", "look #%d shows a counter of %q", r.ID, got.Own.Data)
		}
		r.sum = sum
	}
	if h.takes(r.Key) {
		w.violations = append(w.violations, h.checkTaken(r)...)
		return
	}
	r.result = nil
	for i, shown := range got.Items {
		r.fields[i] = -1
		if !shown.There {
			continue
		}
		id, err := idOfValue(shown.Data)
		if err != nil || h.at(id) == nil {
			w.violatef("set", "look #%d shows a value that nobody wrote: %.40q", r.ID, shown.Data)
			continue
		}
		r.fields[i], r.result = id, r.result.with(id)
	}
	w.gate.notef("#%d looked: %x %v", r.ID, r.sum, r.fields)
	w.violations = append(w.violations, h.checkQuery(r)...)
}

// CheckQuery checks the counter and the hash fields that a query has returned.
func (h *history) checkQuery(r *record) []Violation {
	out := h.checkCounted(r)
	for i := range r.fields {
		out = append(out, h.checkField(r, i)...)
	}
	return out
}

// sure reports whether a look must reflect a write.
func (h *history) sure(w, r *record) bool {
	return w.outcome == OK && w.end <= r.begin && !h.mayBeLost(w)
}

// spared reports whether a write under an id may rightly have left what was there: by a
// clock that was ahead it was stamped after the id was issued.
func (h *history) spared(w *record) bool {
	return w.WriteID && slices.ContainsFunc(h.plan.Faults, func(f Fault) bool { return f.Kind == ClockJump || f.Kind == ClockDrift })
}

// checkCounted judges a counter: each increment counts once, if it was acknowledged, and
// never if it was reported as not applied.
func (h *history) checkCounted(r *record) []Violation {
	var out []Violation
	known := uint64(0)
	for _, w := range h.records {
		if w == nil || w.Key != r.Key || w.Kind != Count {
			continue
		}
		share := r.sum >> (2 * w.Slot) & 3
		known |= 3 << (2 * w.Slot)
		switch {
		case share > 1:
			out = append(out, violation("count", "look #%d counts #%d %d times", r.ID, w.ID, share))
		case share == 1 && (w.begin == 0 || w.outcome == Failed):
			out = append(out, violation("not applied", "look #%d counts #%d, which was reported as not applied", r.ID, w.ID))
		case share == 0 && h.sure(w, r):
			out = append(out, violation("count", "look #%d does not count #%d, which was acknowledged", r.ID, w.ID))
		}
	}
	if h.mayAddTo(r) {
		known |= laid
	}
	if r.sum&^known != 0 {
		out = append(out, violation("count", "look #%d shows %x, which nobody has added", r.ID, r.sum&^known))
	}
	return out
}

// mayAddTo reports whether the counter that a look shows may have begun on a number that was
// put there: unless an increment was acknowledged before, and all others had seen that one.
func (h *history) mayAddTo(r *record) bool {
	first, counts := h.laid(r.Key)
	before := func(w *record) bool { return w.outcome == OK && w.end < first }
	return first > 0 && !slices.ContainsFunc(counts, func(one *record) bool {
		unseen := func(w *record) bool { return w != one && !before(w) && w.begin < one.end }
		return before(one) && h.sure(one, r) && !slices.ContainsFunc(counts, unseen)
	})
}

// laid returns the moment at which the first number was put beside a counter, 0 if none was,
// and the increments of the counter.
func (h *history) laid(key int) (first int, counts []*record) {
	for _, w := range h.records {
		switch {
		case w == nil || w.Key != key || w.begin == 0 || w.outcome == Failed:
		case w.Kind == Lay && (first == 0 || w.begin < first):
			first = w.begin
		case w.Kind == Count:
			counts = append(counts, w)
		}
	}
	return first, counts
}

// changes are the operations on a field that were begun.
func (h *history) changes(key, slot int) (all []*record) {
	for _, w := range h.records {
		if w != nil && w.Key == key && w.Slot == slot && (w.Kind == Note || w.Kind == Strike) && w.begin > 0 {
			all = append(all, w)
		}
	}
	return all
}

// checkField judges a field: what it shows was set, and no later write had seen it; and
// if it shows nothing, something removed what was there.
func (h *history) checkField(r *record, i int) []Violation {
	id, changes := r.fields[i], h.changes(r.Key, i)
	if id < 0 {
		return h.checkNoField(r, i, changes)
	}
	shown := h.records[id]
	if shown.begin == 0 || shown.outcome == Failed || shown.Kind != Note || shown.Slot != i {
		return []Violation{violation("field", "look #%d shows #%d in field %d, which was not applied there", r.ID, id, i)}
	}
	for _, w := range changes {
		if w != shown && shown.outcome == OK && w.begin > shown.end && h.sure(w, r) && !h.spared(w) {
			return []Violation{violation("field", "look #%d shows #%d in field %d, which #%d had replaced", r.ID, id, i, w.ID)}
		}
	}
	return nil
}

// checkNoField judges that a field is not there.
func (h *history) checkNoField(r *record, i int, changes []*record) []Violation {
	for _, set := range changes {
		removed := func(w *record) bool {
			return w.Kind == Strike && w.outcome != Failed && (w.outcome != OK || w.end > set.begin || w.Retry)
		}
		if set.Kind == Note && h.sure(set, r) && !slices.ContainsFunc(changes, removed) {
			return []Violation{violation("field", "look #%d shows no field %d, and nothing had removed #%d", r.ID, i, set.ID)}
		}
	}
	return nil
}
