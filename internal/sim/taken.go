package sim

import (
	"context"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

// TakeNumber is a program: it is given the next number, which no other gets.
const TakeNumber OpKind = "take"

// TakesNumber reports whether a number is given to who asks so.
func (k OpKind) TakesNumber() bool { return k == TakeNumber || k == Increment || k == ChangeList }

// buildTaken has clients take numbers at the same moments, while the first two owners of the key
// cannot reach each other: then both run programs, and the third decides whose turn it is.
func (s *sceneBuilder) buildTaken() {
	layout := initialView(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(DefaultKey(s.key).Hash()))
	first, second := int(owners[0])-1, int(owners[1])-1
	s.addLostReply(9*time.Second, first)
	s.addLostReply(13*time.Second, first)
	for range 4 + s.rng.IntN(12) {
		at := s.between(0, 6*time.Second)
		for client, node := range []int{first, second, s.rng.IntN(s.Nodes)} {
			o := s.addOp(at+s.between(0, 4*time.Millisecond), TakeNumber, node, 2)
			o.Client += client
			o.Context, o.Timeout = NoContext, s.between(time.Second, 5*time.Second)|1
		}
	}
	s.addFault(0, s.between(3*time.Second, 8*time.Second), Cut, first, second)
	if s.flipCoin() {
		from := s.between(0, 5*time.Second)
		s.addFault(from, from+s.between(100*time.Millisecond, 2*time.Second), []FaultKind{Kill, Pause}[s.rng.IntN(2)], int(owners[2])-1, first)
	}
}

// addLostReply has the first owner run a program whose sender does not hear the answer, and asks
// the next owner then.
func (s *sceneBuilder) addLostReply(at time.Duration, first int) {
	node := s.rng.IntN(s.Nodes)
	o := s.addOp(at, TakeNumber, node, 2)
	o.Context, o.Timeout = NoContext, 5*time.Second|1
	if node != first {
		begun := at + s.between(200*time.Microsecond, 6*time.Millisecond)
		s.addFault(begun, begun+3500*time.Millisecond, Cut, first, node)
	}
}

// procedureRunner are those that clients send, at all nodes.
type procedureRunner struct{}

// Run implements [coordinator.Runner].
func (procedureRunner) Run(ctx context.Context, t *coordinator.Turn, bodies [][]byte) ([][]byte, error) {
	do := takeNumber
	if body := bodies[0]; string(body) == string(ChangeList) {
		do = changeList
	} else if len(body) > 0 {
		do = func(ctx context.Context, t *coordinator.Turn) ([]byte, error) { return copyField(ctx, t, body[0] == 1) }
	}
	answer, err := do(ctx, t)
	return [][]byte{answer}, err
}

// takeNumber gives the next number. Two that ran at once would return the same.
func takeNumber(ctx context.Context, t *coordinator.Turn) ([]byte, error) {
	got, err := t.Open(ctx)
	if err != nil {
		return nil, err
	}
	own, _ := coordinator.ShownOf("", got.Own, bucket.LWW, 0)
	last, _ := strconv.Atoi(string(own.Data))
	number := strconv.AppendInt(nil, int64(last)+1, 10)
	t.Answers = [][]byte{number}
	return number, t.Edit(ctx, []coordinator.Op{{Verb: coordinator.VerbSet, Value: number}},
		coordinator.Seen{Ends: got.Own.End(), Stamps: []kv.HLC{own.Stamp}})
}

func (a *attempt) buildProcedureRequest() func(*coordinator.Coordinator) result {
	p := coordinator.Program{Options: a.op.Options(), Key: a.put.Key}
	if a.op.Kind == CopyField {
		p.Body = wire.AppendBool(nil, a.op.Large)
	}
	if a.op.Kind == ChangeList {
		p.Body = []byte(ChangeList)
	}
	return func(c *coordinator.Coordinator) (res result) {
		got, err := c.Run(context.Background(), p)
		res.procedure, res.err = string(got), err
		return res
	}
}

// CheckNumber judges a number that was given, or is shown in the end. What disks have
// forgotten may be given again.
func (h *History) CheckNumber(r *Operation) []Violation {
	switch {
	case h.SplitBrain:
		return nil
	case r.Key == h.plan.HomedKey-1:
		return h.checkNumberAtHome(r)
	case len(h.losses) > 0:
		return nil
	}
	possible := uint64(0)
	for _, w := range h.Ops {
		if w == nil || w.Key != r.Key || !w.mayHaveTaken() {
			continue
		}
		if w.Outcome != OK || w.Number <= r.Number { // else it has got another number
			possible++
		}
		if out := r.checkNumberOrder(w); out != nil {
			return out
		}
	}
	if r.Number > possible {
		return []Violation{NewViolation("turns", "#%d was given or shown %d, and %d at most were taken", r.ID, r.Number, possible)}
	}
	return nil
}

// checkNumberOrder judges a number beside one that another has taken.
func (r *Operation) checkNumberOrder(w *Operation) []Violation {
	switch {
	case w == r || w.Outcome != OK:
	case r.Kind.TakesNumber() && w.Number == r.Number:
		return []Violation{NewViolation("turns", "#%d and #%d were both given %d", w.ID, r.ID, r.Number)}
	case w.End < r.Begin && w.Number > r.Number:
		return []Violation{NewViolation("turns", "#%d was given or shown %d after #%d had got %d", r.ID, r.Number, w.ID, w.Number)}
	}
	return nil
}

// mayHaveTaken reports whether a number may have been given to it.
func (r *Operation) mayHaveTaken() bool {
	return r.Kind.TakesNumber() && r.Begin != 0 && r.Outcome != Failed
}

// HasNumberRequests reports whether numbers are taken under a key.
func (h *History) HasNumberRequests(key int) bool {
	return slices.ContainsFunc(h.Ops, func(r *Operation) bool { return r != nil && r.Key == key && r.Kind.TakesNumber() })
}
