package linear

import (
	"testing"
	"time"
)

const testBudget = 1_000_000

// The linearizability checker must accept the histories that the consistency guarantee allows, and reject all
// others.
func TestModel(t *testing.T) {
	at := func(second int, c Command, outcome Outcome, reply string) *Operation {
		begin := time.Duration(second) * time.Second
		return &Operation{Command: c, Begin: begin, End: begin + time.Millisecond, Outcome: outcome, Reply: reply}
	}
	incr := func(second int, outcome Outcome, reply string) *Operation {
		return at(second, incrementCommand("k", 0, 1), outcome, reply)
	}
	get := func(second int, reply string) *Operation { return at(second, getCommand("k", 0), OK, reply) }
	weakGet := func(second int, reply string) *Operation {
		o := get(second, reply)
		o.Weak = true
		return o
	}
	set := func(second, id int, outcome Outcome, ttl time.Duration) *Operation {
		return at(second, setCommand("k", 0, id, false, ttl), outcome, "OK")
	}
	v1, v2 := uniqueValue(1), uniqueValue(2)
	for _, c := range []struct {
		name    string
		legal   bool
		history []*Operation
	}{
		{"a number is given twice", false, []*Operation{incr(1, OK, "1"), incr(2, OK, "1")}},
		{"an unknown write never takes effect", true, []*Operation{incr(1, Unknown, ""), incr(2, OK, "1")}},
		{"an unknown write takes effect later", true, []*Operation{incr(1, Unknown, ""), incr(2, OK, "1"), get(3, "2")}},
		{"an unknown write takes effect twice", false, []*Operation{incr(1, Unknown, ""), get(2, "2")}},
		{"two unknown writes take effect", true, []*Operation{incr(1, Unknown, ""), incr(2, Unknown, ""), get(3, "2")}},
		{"a refused write takes effect", false, []*Operation{incr(1, Failed, ""), weakGet(2, "1")}},
		{"a read shows a write that is lost", false, []*Operation{incr(1, Unknown, ""), get(2, "1"), incr(3, OK, "1")}},
		{"a weak read shows a write that is lost", true, []*Operation{incr(1, Unknown, ""), weakGet(2, "1"), incr(3, OK, "1")}},
		{"a weak read is stale", false, []*Operation{set(1, 1, OK, 0), set(2, 2, OK, 0), weakGet(3, v1)}},
		{"a weak read shows a replaced unknown write", false, []*Operation{set(1, 1, Unknown, 0), get(2, v1), set(3, 2, OK, 0), weakGet(4, v1)}},
		{"a weak read shows a future write", false, []*Operation{weakGet(1, v1), set(2, 1, OK, 0)}},
		{"a key expires on time", true, []*Operation{set(1, 1, OK, 2*time.Second), get(2, v1), get(4, redisNil)}},
		{"a key expires early", false, []*Operation{set(1, 1, OK, 2*time.Second), weakGet(2, redisNil)}},
		{"a key expires late", false, []*Operation{set(1, 1, OK, 2*time.Second), weakGet(4, v1)}},
		{"a new value has no TTL", true, []*Operation{set(1, 1, OK, 2*time.Second), set(2, 2, OK, 0), get(4, v2)}},
	} {
		if got := Check(c.history, testBudget); got == Undecided || (got == Legal) != c.legal {
			t.Errorf("%s: got %v, want legal=%v", c.name, got, c.legal)
		}
	}
}
