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

// Take is a program: it is given the next number, which no other gets.
const Take Kind = "take"

// takes reports whether a number is given to who asks so.
func (k Kind) takes() bool { return k == Take || k == Increment || k == Shift }

// taken has clients take numbers at the same moments, while the first two owners of the key
// cannot reach each other: then both run programs, and the third decides whose turn it is.
func (s *stage) taken() {
	layout := viewOf(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(keyOf(s.key).Hash()))
	first, second := int(owners[0])-1, int(owners[1])-1
	s.unheard(9*time.Second, first)
	s.unheard(13*time.Second, first)
	for range 4 + s.rng.IntN(12) {
		at := s.between(0, 6*time.Second)
		for client, node := range []int{first, second, s.rng.IntN(s.Nodes)} {
			o := s.op(at+s.between(0, 4*time.Millisecond), Take, node, 2)
			o.Client += client
			o.Context, o.Timeout = NoContext, s.between(time.Second, 5*time.Second)|1
		}
	}
	s.fault(0, s.between(3*time.Second, 8*time.Second), Cut, first, second)
	if s.flip() {
		from := s.between(0, 5*time.Second)
		s.fault(from, from+s.between(100*time.Millisecond, 2*time.Second), []FaultKind{Kill, Pause}[s.rng.IntN(2)], int(owners[2])-1, first)
	}
}

// unheard has the first owner run a program whose sender does not hear the answer, and asks
// the next owner then.
func (s *stage) unheard(at time.Duration, first int) {
	node := s.rng.IntN(s.Nodes)
	o := s.op(at, Take, node, 2)
	o.Context, o.Timeout = NoContext, 5*time.Second|1
	if node != first {
		begun := at + s.between(200*time.Microsecond, 6*time.Millisecond)
		s.fault(begun, begun+3500*time.Millisecond, Cut, first, node)
	}
}

// programs are those that clients send, at all nodes.
type programs struct{}

// Run implements [coordinator.Runner].
func (programs) Run(ctx context.Context, t *coordinator.Turn, bodies [][]byte) ([][]byte, error) {
	do := next
	if body := bodies[0]; string(body) == string(Shift) {
		do = shift
	} else if len(body) > 0 {
		do = func(ctx context.Context, t *coordinator.Turn) ([]byte, error) { return copyField(ctx, t, body[0] == 1) }
	}
	answer, err := do(ctx, t)
	return [][]byte{answer}, err
}

// next gives the next number. Two that ran at once would return the same.
func next(ctx context.Context, t *coordinator.Turn) ([]byte, error) {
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

func (a *attempt) run() func(*coordinator.Coordinator) answer {
	p := coordinator.Program{Options: a.record.options(), Key: a.put.Key}
	if a.record.Kind == Copy {
		p.Body = wire.AppendBool(nil, a.record.Large)
	}
	if a.record.Kind == Shift {
		p.Body = []byte(Shift)
	}
	return func(c *coordinator.Coordinator) (ans answer) {
		got, err := c.Run(context.Background(), p)
		ans.program, ans.err = string(got), err
		return ans
	}
}

// checkTaken judges a number that was given, or is shown in the end. What disks have
// forgotten may be given again.
func (h *history) checkTaken(r *record) []Violation {
	switch {
	case h.parted:
		return nil
	case r.Key == h.plan.Homed-1:
		return h.checkHomed(r)
	case len(h.losses) > 0:
		return nil
	}
	possible := uint64(0)
	for _, w := range h.records {
		if w == nil || w.Key != r.Key || !w.mayHaveTaken() {
			continue
		}
		if w.outcome != OK || w.sum <= r.sum { // else it has got another number
			possible++
		}
		if out := r.outOfTurn(w); out != nil {
			return out
		}
	}
	if r.sum > possible {
		return []Violation{violation("turns", "#%d was given or shown %d, and %d at most were taken", r.ID, r.sum, possible)}
	}
	return nil
}

// outOfTurn judges a number beside one that another has taken.
func (r *record) outOfTurn(w *record) []Violation {
	switch {
	case w == r || w.outcome != OK:
	case r.Kind.takes() && w.sum == r.sum:
		return []Violation{violation("turns", "#%d and #%d were both given %d", w.ID, r.ID, r.sum)}
	case w.end < r.begin && w.sum > r.sum:
		return []Violation{violation("turns", "#%d was given or shown %d after #%d had got %d", r.ID, r.sum, w.ID, w.sum)}
	}
	return nil
}

// mayHaveTaken reports whether a number may have been given to it.
func (r *record) mayHaveTaken() bool { return r.Kind.takes() && r.begin != 0 && r.outcome != Failed }

// takes reports whether numbers are taken under a key.
func (h *history) takes(key int) bool {
	return slices.ContainsFunc(h.records, func(r *record) bool { return r != nil && r.Key == key && r.Kind.takes() })
}
