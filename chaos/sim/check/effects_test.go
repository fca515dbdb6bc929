package check

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
)

// Each case is a sequence of successful operations, one per second, of which the last is the read to check.
func TestCheckEffects(t *testing.T) {
	const short = 1500 * time.Millisecond
	write := func(kind plan.OpKind, w int, ttl time.Duration) Operation {
		o := Operation{Op: plan.Op{Kind: kind, W: w, TTL: ttl}}
		if kind == plan.Write || kind == plan.Delete {
			o.Condition = plan.Overwrite
		}
		return o
	}
	read := func(r int, shown ...int) Operation {
		return Operation{Op: plan.Op{Kind: plan.Read, R: r}, Result: NewIDSet(shown...)}
	}
	inSession := func(o Operation) Operation {
		o.InSession = true
		return o
	}
	put, weakPut, shortPut := write(plan.Write, 2, 0), write(plan.Write, 1, 0), write(plan.Write, 2, short)
	remove, weakRemove, persist := write(plan.Delete, 2, 0), write(plan.Delete, 1, 0), write(plan.Expire, 2, 0)
	expire := write(plan.Expire, 2, short)
	sibling := func(w int) Operation { return Operation{Op: plan.Op{Kind: plan.Write, W: w, TTL: time.Hour}} }
	sees, misses := inSession(read(1, 0)), inSession(read(1))
	for _, tt := range []struct {
		name, want string
		ops        []Operation
	}{
		{"a deleted value is gone", "", []Operation{put, remove, read(2)}},
		{"a deleted value stays", "overwrite", []Operation{put, remove, read(2, 0)}},
		{"a deleted increment stays", "overwrite", []Operation{write(plan.AddToCounter, 2, 0), remove, read(2, 0)}},
		{"a delete with w=1 misses a value", "", []Operation{put, weakRemove, read(3, 0)}},
		{"a delete with w=1 leaves what all replicas had", "overwrite", []Operation{write(plan.Write, 3, 0), weakRemove, read(3, 0)}},
		{"a delete misses a value with w=1", "", []Operation{weakPut, remove, read(3, 0)}},
		{"a session misses what it has read", "session overwrite", []Operation{weakPut, sees, inSession(remove), sees}},
		{"a value expires", "", []Operation{shortPut, sees, misses}},
		{"an overwritten expiry removes a value", "freshness", []Operation{put, expire, put, read(2)}},
		{"an overwritten expiry keeps a value", "expiry", []Operation{put, persist, shortPut, read(2, 2), read(2, 2)}},
		{"an extended value expires", "monotonic", []Operation{shortPut, persist, sees, misses}},
		{"a value returns to a session", "monotonic", []Operation{put, sees, weakRemove, misses, sees}},
		{"a sibling with w=1 extends the key's expiry", "", []Operation{put, sees, expire, sibling(1), misses, sees}},
		{"a sibling with w=2 has extended it in time", "monotonic", []Operation{put, sees, expire, sibling(2), misses, sees}},
		{"the expiry is not due yet", "monotonic", []Operation{put, sees, weakRemove, sibling(1), expire, misses, sees}},
		{"a sibling has no expiry to extend", "monotonic", []Operation{put, sees, weakRemove, sibling(1), misses, sees}},
	} {
		h := NewHistory(plan.Plan{Mix: &plan.Mix{}}, func() time.Duration { return 0 })
		for i, o := range tt.ops {
			o.ID, o.N, o.Context, o.Outcome, o.Begin, o.End = i, 3, plan.NoContext, OK, h.NextSeq(), h.NextSeq()
			o.BeginTime, o.EndTime = time.Duration(i)*time.Second, time.Duration(i)*time.Second
			h.Ops = append(h.Ops, &o)
		}
		if found := h.CheckRead(h.Ops[len(h.Ops)-1]); strings.Join(Checkers(found), ", ") != tt.want {
			t.Errorf("%s: got %v, want the checkers %q", tt.name, found, tt.want)
		}
	}
}

func TestOverwritesMustNotEraseEachOther(t *testing.T) {
	h := NewHistory(plan.Plan{Mix: &plan.Mix{}}, func() time.Duration { return 0 })
	for id := range 2 {
		put := plan.Op{ID: id, Kind: plan.Write, Condition: plan.Overwrite, N: 3, W: 2}
		h.Ops = append(h.Ops, &Operation{Op: put, Outcome: OK, Begin: 1 + id, End: 3 + id})
	}
	read := &Operation{Op: plan.Op{ID: 2, Kind: plan.Read, N: 3, R: 2}, Begin: 5}
	if found := h.CheckRead(read); len(found) != 1 || found[0].Checker != "empty key" {
		t.Errorf("got %v, want an empty key", found)
	}
}

func TestHiddenOverwriteReturnsOnlyIfItsRivalIsReplaced(t *testing.T) {
	for name, tt := range map[string]struct {
		rivalBegin int
		replaced   IDSet
		want       int
	}{
		"a write has seen only the rival": {2, NewIDSet(1), 0},
		"a write has seen both":           {2, NewIDSet(0, 1), 1},
		"a write has seen neither":        {2, NewIDSet(), 1},
		"the rival came later":            {4, NewIDSet(1), 1},
	} {
		overwrite := func(id, begin, end int) *Operation {
			return &Operation{Op: plan.Op{ID: id, Kind: plan.Write, Condition: plan.Overwrite}, Outcome: OK, Begin: begin, End: end}
		}
		read := func(id, shown int) *Operation {
			op := plan.Op{ID: id, Kind: plan.Read, InSession: true}
			return &Operation{Op: op, Outcome: OK, Begin: 4 * id, End: 4*id + 1, Result: NewIDSet(shown)}
		}
		h := NewHistory(plan.Plan{Mix: &plan.Mix{}}, func() time.Duration { return 0 })
		write := &Operation{Op: plan.Op{ID: 4, Kind: plan.Write}, Outcome: OK, Begin: 16, End: 17, Must: tt.replaced}
		h.Ops = []*Operation{overwrite(0, 1, 3), overwrite(1, tt.rivalBegin, 5), read(2, 0), read(3, 1), write, read(5, 0)}
		if found := h.checkMonotonic(h.Ops[5], h.Ops[0]); len(found) != tt.want {
			t.Errorf("%s: got %v, want %d violations", name, found, tt.want)
		}
	}
}

func TestDeleteKeepsExpiryOnlyBesideIncrement(t *testing.T) {
	for end, wantsExpiry := range map[int]bool{4: false, 6: true} {
		h := NewHistory(plan.Plan{Mix: &plan.Mix{}}, func() time.Duration { return 0 })
		add := func(kind plan.OpKind, begin, end int) *Operation {
			o := &Operation{Op: plan.Op{ID: len(h.Ops), Kind: kind, N: 3, R: 2, W: 2}, Outcome: OK, Begin: begin, End: end}
			h.Ops = append(h.Ops, o)
			return o
		}
		expire := add(plan.Expire, 1, 2)
		add(plan.AddToCounter, 3, end)
		add(plan.Delete, 5, 7).Condition = plan.Overwrite
		if later := add(plan.AddToCounter, 8, 9); h.maySetExpiry(expire, later, add(plan.Read, 10, 11)) != wantsExpiry {
			t.Errorf("after an increment that ends at %d, the expiry may stay: %t", end, !wantsExpiry)
		}
	}
}
