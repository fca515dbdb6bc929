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
	AddToCounter OpKind = "count"  // adds to a counter what no other adds
	SetField     OpKind = "note"   // sets a field to a value of its own
	RemoveField  OpKind = "strike" // removes a field
	Query        OpKind = "look"   // reads the counter and the fields
	PutNumber    OpKind = "lay"    // puts a number beside the counter
)

func (k OpKind) IsTyped() bool {
	return k == AddToCounter || k == SetField || k == RemoveField || k == Query || k == PutNumber || k == CopyField || k.TakesNumber()
}

// HashFields is how many fields a typed key has.
const HashFields = 2

// counterSlots is how many increments a counter can tell apart: each adds to two bits of its
// own, so that one that counts twice shows.
const counterSlots = 29

// BaseNumber is the number that is put beside counters.
const BaseNumber = 1 << (2 * counterSlots)

// buildCounted has several clients change a counter and two fields through several nodes,
// beside all other faults of the plan.
func (s *sceneBuilder) buildCounted() {
	counts := 0
	for range 8 + s.rng.IntN(24) {
		kind := []OpKind{AddToCounter, AddToCounter, SetField, SetField, RemoveField, Query, Query, Query}[s.rng.IntN(8)]
		o := s.addOp(s.between(0, 3*time.Second), kind, s.rng.IntN(s.Nodes), 2)
		o.Client += s.rng.IntN(3)
		o.Context, o.Slot = NoContext, s.rng.IntN(HashFields)
		if kind == AddToCounter {
			o.Slot = counts % counterSlots
			counts++
		}
		if kind != Query {
			o.HasWriteID = s.flipCoin()
			o.Retry = o.HasWriteID && s.flipCoin()
		}
	}
	for range s.rng.IntN(3) {
		o := s.addOp(s.between(0, 3*time.Second), PutNumber, s.rng.IntN(s.Nodes), 2)
		o.Client, o.Context = o.Client+s.rng.IntN(3), NoContext
	}
}

func (a *attempt) buildTypedRequest() func(*coordinator.Coordinator) result {
	r, key := a.op, a.put.Key
	if r.Kind == TakeNumber || r.Kind == CopyField || r.Kind == ChangeList {
		return a.buildProcedureRequest()
	}
	if r.Kind == Query {
		look := queryAll(key)
		look.Options = r.Options()
		return func(c *coordinator.Coordinator) (res result) {
			if r.batched() {
				one := &coordinator.Request{Look: look}
				c.Batch(context.Background(), []*coordinator.Request{one})
				res.query, res.err = one.Looked, one.Err
				return res
			}
			res.query, res.err = c.Look(context.Background(), look)
			return res
		}
	}
	if r.Kind == PutNumber {
		put := coordinator.Put{Key: key, Options: r.Options(), WriteID: r.WriteID, Value: strconv.AppendInt(nil, BaseNumber, 10)}
		return func(c *coordinator.Coordinator) (res result) {
			res.write, res.err = c.Put(context.Background(), put)
			return res
		}
	}
	op := map[OpKind]coordinator.Op{
		AddToCounter: {Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1 << (2 * r.Slot)}},
		SetField:     {Verb: coordinator.VerbSet, Item: hashField(r.Slot), Value: r.Value()},
		RemoveField:  {Verb: coordinator.VerbRemove, Item: hashField(r.Slot)},

		Increment: {Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}, Whole: true},
	}[r.Kind]
	edit := coordinator.Edit{Key: key, Options: r.Options(), WriteID: r.WriteID, Ops: []coordinator.Op{op}}
	return func(c *coordinator.Coordinator) (res result) {
		if r.batched() {
			edit.Premise = coordinator.PremiseAny
			one := &coordinator.Request{Changes: true, Edit: edit}
			c.Batch(context.Background(), []*coordinator.Request{one})
			res.write.Acked, res.write.Ops, res.err = one.Edited.Acked, one.Edited.Ops, one.Err
			return res
		}
		done, err := c.Edit(context.Background(), edit)
		res.write.Acked, res.write.Ops, res.err = done.Acked, done.Ops, err
		return res
	}
}

// batched reports whether an operation takes the way of several that come together.
func (r *Operation) batched() bool { return r.ID%2 == 1 }

func hashField(i int) coordinator.Item {
	return coordinator.Item{Kind: kv.ItemHash, Name: "f" + strconv.Itoa(i)}
}

func queryAll(key kv.Key) coordinator.Look {
	l := coordinator.Look{Key: key}
	for i := range HashFields {
		l.Items = append(l.Items, hashField(i))
	}
	return l
}

func (a *attempt) acceptTyped(res result) {
	w, r := a.client.w, a.op
	if r.Kind == Query {
		w.checkQueryResult(r, res.query)
		return
	}
	if r.Kind == CopyField {
		a.acceptCopy(res.procedure)
		return
	}
	if res.procedure == tornList {
		r.Outcome = Failed
		w.violations = append(w.violations, w.history.CheckTornList(r)...)
		return
	}
	if r.Kind.TakesNumber() {
		if r.Kind != Increment {
			r.Number, _ = strconv.ParseUint(res.procedure, 10, 64)
		} else {
			r.Number = uint64(res.write.Ops[0].Number.Whole)
		}
		w.sched.Tracef("#%d was given %d", r.ID, r.Number)
		w.violations = append(w.violations, w.history.CheckNumber(r)...)
		return
	}
	r.Acked = res.write.Acked
}

// isTypedKey reports whether the operations on a key are typed.
func (w *world) isTypedKey(k int) bool {
	return slices.ContainsFunc(w.plan.Ops, func(o Op) bool { return o.Key == k && o.Kind.IsTyped() })
}

// checkTypedKey looks at a key through every node of a healed cluster.
func (w *world) checkTypedKey(k int) {
	for _, m := range w.members() {
		var got coordinator.Looked
		var err error
		done := false
		w.requests.Go(func() {
			l := queryAll(w.key(k))
			l.R = coordinator.All
			if w.isListKey(k) {
				l.Items = []coordinator.Item{listItem(0)}
			}
			if got, err = m.process.Coordinator().Look(context.Background(), l); err == nil && w.isListKey(k) {
				got, err = listHeadAsNumber(got)
			}
			w.sched.Post(fmt.Sprintf("final look at k%d", k), func(uint64) { done = true })
		})
		w.sched.Run(func() bool { return done })
		if err != nil {
			w.violatef("availability", "k%d: a look through %s on a healed cluster: %v", k, m.name, err)
			continue
		}
		w.checkQueryResult(&Operation{Op: Op{Key: k, Kind: Query, N: 3, R: 3}, Begin: w.history.NextSeq()}, got)
	}
}

// checkQueryResult judges what a look shows.
func (w *world) checkQueryResult(r *Operation, got coordinator.Looked) {
	h := w.history
	if got.Own.There {
		sum, err := strconv.ParseUint(string(got.Own.Data), 10, 64)
		if err != nil {
			w.violatef("set", "look #%d shows a counter of %q", r.ID, got.Own.Data)
		}
		r.Number = sum
	}
	if h.HasNumberRequests(r.Key) {
		w.violations = append(w.violations, h.CheckNumber(r)...)
		return
	}
	r.Result = nil
	for i, shown := range got.Items {
		r.Fields[i] = -1
		if !shown.There {
			continue
		}
		id, err := IDOfValue(shown.Data)
		if err != nil || h.Op(id) == nil {
			w.violatef("set", "look #%d shows a value that nobody wrote: %.40q", r.ID, shown.Data)
			continue
		}
		r.Fields[i], r.Result = id, r.Result.With(id)
	}
	w.sched.Tracef("#%d looked: %x %v", r.ID, r.Number, r.Fields)
	w.violations = append(w.violations, h.CheckQuery(r)...)
}

// CheckQuery checks the counter and the hash fields that a query has returned.
func (h *History) CheckQuery(r *Operation) []Violation {
	out := h.checkCounter(r)
	for i := range r.Fields {
		out = append(out, h.checkField(r, i)...)
	}
	return out
}

// mustReflect reports whether a look must reflect a write.
func (h *History) mustReflect(w, r *Operation) bool {
	return w.Outcome == OK && w.End <= r.Begin && !h.MayBeLost(w)
}

// mayPrecedeValue reports whether a write under an id may rightly have left what was there: by a
// clock that was ahead it was stamped after the id was issued.
func (h *History) mayPrecedeValue(w *Operation) bool {
	return w.HasWriteID && slices.ContainsFunc(h.plan.Faults, func(f Fault) bool { return f.Kind == ClockJump || f.Kind == ClockDrift })
}

// checkCounter judges a counter: each increment counts once, if it was acknowledged, and
// never if it was reported as not applied.
func (h *History) checkCounter(r *Operation) []Violation {
	var out []Violation
	known := uint64(0)
	for _, w := range h.Ops {
		if w == nil || w.Key != r.Key || w.Kind != AddToCounter {
			continue
		}
		share := r.Number >> (2 * w.Slot) & 3
		known |= 3 << (2 * w.Slot)
		switch {
		case share > 1:
			out = append(out, NewViolation("count", "look #%d counts #%d %d times", r.ID, w.ID, share))
		case share == 1 && (w.Begin == 0 || w.Outcome == Failed):
			out = append(out, NewViolation("not applied", "look #%d counts #%d, which was reported as not applied", r.ID, w.ID))
		case share == 0 && h.mustReflect(w, r):
			out = append(out, NewViolation("count", "look #%d does not count #%d, which was acknowledged", r.ID, w.ID))
		}
	}
	if h.mayIncludeBase(r) {
		known |= BaseNumber
	}
	if r.Number&^known != 0 {
		out = append(out, NewViolation("count", "look #%d shows %x, which nobody has added", r.ID, r.Number&^known))
	}
	return out
}

// mayIncludeBase reports whether the counter that a look shows may have begun on a number that was
// put there: unless an increment was acknowledged before, and all others had seen that one.
func (h *History) mayIncludeBase(r *Operation) bool {
	first, counts := h.firstPutNumber(r.Key)
	before := func(w *Operation) bool { return w.Outcome == OK && w.End < first }
	return first > 0 && !slices.ContainsFunc(counts, func(one *Operation) bool {
		unseen := func(w *Operation) bool { return w != one && !before(w) && w.Begin < one.End }
		return before(one) && h.mustReflect(one, r) && !slices.ContainsFunc(counts, unseen)
	})
}

// firstPutNumber returns the moment at which the first number was put beside a counter, 0 if none was,
// and the increments of the counter.
func (h *History) firstPutNumber(key int) (first int, counts []*Operation) {
	for _, w := range h.Ops {
		switch {
		case w == nil || w.Key != key || w.Begin == 0 || w.Outcome == Failed:
		case w.Kind == PutNumber && (first == 0 || w.Begin < first):
			first = w.Begin
		case w.Kind == AddToCounter:
			counts = append(counts, w)
		}
	}
	return first, counts
}

// fieldWrites are the operations on a field that were begun.
func (h *History) fieldWrites(key, slot int) (all []*Operation) {
	for _, w := range h.Ops {
		if w != nil && w.Key == key && w.Slot == slot && (w.Kind == SetField || w.Kind == RemoveField) && w.Begin > 0 {
			all = append(all, w)
		}
	}
	return all
}

// checkField judges a field: what it shows was set, and no later write had seen it; and
// if it shows nothing, something removed what was there.
func (h *History) checkField(r *Operation, i int) []Violation {
	id, changes := r.Fields[i], h.fieldWrites(r.Key, i)
	if id < 0 {
		return h.checkMissingField(r, i, changes)
	}
	shown := h.Ops[id]
	if shown.Begin == 0 || shown.Outcome == Failed || shown.Kind != SetField || shown.Slot != i {
		return []Violation{NewViolation("field", "look #%d shows #%d in field %d, which was not applied there", r.ID, id, i)}
	}
	for _, w := range changes {
		if w != shown && shown.Outcome == OK && w.Begin > shown.End && h.mustReflect(w, r) && !h.mayPrecedeValue(w) {
			return []Violation{NewViolation("field", "look #%d shows #%d in field %d, which #%d had replaced", r.ID, id, i, w.ID)}
		}
	}
	return nil
}

// checkMissingField judges that a field is not there.
func (h *History) checkMissingField(r *Operation, i int, changes []*Operation) []Violation {
	for _, set := range changes {
		removed := func(w *Operation) bool {
			return w.Kind == RemoveField && w.Outcome != Failed && (w.Outcome != OK || w.End > set.Begin || w.Retry)
		}
		if set.Kind == SetField && h.mustReflect(set, r) && !slices.ContainsFunc(changes, removed) {
			return []Violation{NewViolation("field", "look #%d shows no field %d, and nothing had removed #%d", r.ID, i, set.ID)}
		}
	}
	return nil
}
