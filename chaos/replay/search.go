package replay

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
)

// maxSteps limits a search. Unlike a time limit, it does not make the result depend on the machine's load.
const maxSteps = 100_000

// Check searches for an order of the operations in which Redis gives the same replies. An operation with an unknown outcome
// may take effect at any time after it began, or never. Unless the history is legal, Check also returns a report.
func (h *History) Check(oracle *Oracle) (result linear.Result, report string, err error) {
	all := h.sortedOperations()
	s := &search{oracle: oracle, keys: h.Keys.Names, expiries: expiryTimes(all), visited: map[string]bool{}, steps: map[step]effect{}}
	var unknown []*operation
	for _, o := range all {
		s.streamIDs = appendStreamIDs(s.streamIDs, o.replies)
		if o.outcome == linear.OK {
			s.operations = append(s.operations, o)
		} else if o.outcome == linear.Unknown && !o.isReadOnly() {
			unknown = append(unknown, o)
		}
	}
	// The order of the replies is the most likely one, so the search tries it first.
	slices.SortStableFunc(s.operations, func(a, b *operation) int { return a.end.Compare(b.end) })
	s.known, s.operations = len(s.operations), append(s.operations, unknown...)
	switch {
	case s.extend(position{values: make([]value, len(s.keys)), marks: make([]byte, len(s.operations))}):
		return linear.Legal, "", s.err
	case s.spent > maxSteps || s.err != nil:
		return linear.Undecided, s.describe(h.Keys, all), s.err
	}
	return linear.Illegal, s.describe(h.Keys, all), nil
}

// search is a depth-first search for a linearization. Porcupine, which package linear uses, cannot express that two
// operations with the same times have an order, and would try every order of concurrent reads.
type search struct {
	oracle     *Oracle
	keys       []string
	operations []*operation // those with replies, by their end; then those with unknown outcomes
	known      int          // the number of operations with replies
	expiries   map[int]interval
	streamIDs  []string // all entry IDs in the replies

	visited map[string]bool
	steps   map[step]effect
	spent   int
	err     error

	best     position              // the position that explains the replies up to the latest time
	expected map[*operation]string // Redis' replies to the operations that could come next there
}

// position is the state after some of the operations.
type position struct {
	values    []value
	marks     []byte // for each operation
	order     []*operation
	explained int // the number of operations in order that have replies
}

// The marks of an operation.
const (
	waiting  byte = iota
	applied       // the operation has taken effect
	watching      // the operation is a WATCH that has taken effect, and its key has not changed since
)

// step is an operation in a given state, and effect is its result in Redis.
type (
	step struct {
		before    string
		operation *operation
	}
	effect struct {
		after    [][]value // the possible states; none if Redis replies differently
		expected string
	}
)

// extend reports whether the remaining operations have a legal order.
func (s *search) extend(p position) bool {
	if p.explained == s.known {
		return true
	}
	id := string(p.marks) + identifyValues(p.values)
	if s.visited[id] || s.spent > maxSteps || s.err != nil {
		return false
	}
	s.visited[id] = true
	next, deadline := s.listCandidates(p)
	// A read that fits here changes nothing for the other operations, so no other place needs to be tried for it.
	for _, i := range next {
		if o := s.operations[i]; o.isReadOnly() && o.watches == "" && len(s.apply(p.values, o).after) > 0 {
			return s.extend(s.advance(p, i, p.values))
		}
	}
	for _, i := range next {
		for _, after := range s.apply(p.values, s.operations[i]).after {
			matters := i < s.known || identifyValues(after) != identifyValues(p.values)
			if matters && s.extend(s.advance(p, i, after)) {
				return true
			}
		}
	}
	s.noteDeadEnd(p, next)
	return s.extendByExpiry(p, deadline)
}

// extendByExpiry is like extend, but first expires one of the keys whose TTL can have run out by the deadline.
func (s *search) extendByExpiry(p position, deadline time.Time) bool {
	for k, v := range p.values {
		if v.ttl != 0 && !s.expiries[v.ttl].from.After(deadline) {
			after := slices.Clone(p.values)
			after[k] = value{}
			if s.extend(s.changeValues(p, after)) {
				return true
			}
		}
	}
	return false
}

// listCandidates returns the operations that can come next, and the latest time at which the next one takes effect.
func (s *search) listCandidates(p position) (next []int, deadline time.Time) {
	deadline = s.operations[slices.Index(p.marks, waiting)].end
	hasMark := func(o *operation, mark byte) bool { return o == nil || p.marks[slices.Index(s.operations, o)] == mark }
	for i, o := range s.operations {
		if p.marks[i] == waiting && !o.begin.After(deadline) && hasMark(o.after, applied) && hasMark(o.guard, watching) {
			next = append(next, i)
		}
	}
	return next, deadline
}

// advance returns the position after operation i has produced the given values.
func (s *search) advance(p position, i int, after []value) position {
	p = s.changeValues(p, after)
	p.marks[i], p.order = applied, append(slices.Clip(p.order), s.operations[i])
	if s.operations[i].watches != "" {
		p.marks[i] = watching
	}
	if i < s.known {
		p.explained++
	}
	return p
}

// changeValues returns a copy of p with new values, in which the watches on the changed keys have ended.
func (s *search) changeValues(p position, after []value) position {
	p.marks = slices.Clone(p.marks)
	for i, mark := range p.marks {
		if mark != watching {
			continue
		}
		if k := slices.Index(s.keys, s.operations[i].watches); after[k].digest != p.values[k].digest || after[k].ttl != p.values[k].ttl {
			p.marks[i] = applied
		}
	}
	p.values = after
	return p
}

// apply runs an operation on Redis, unless it has already run in the same state.
func (s *search) apply(before []value, o *operation) effect {
	s.spent++
	for k, v := range before {
		if v.ttl != 0 && s.expiries[v.ttl].to.Before(o.begin) {
			return effect{expected: s.keys[k] + " has expired"}
		}
	}
	id := step{identifyValues(before), o}
	e, done := s.steps[id]
	if done {
		return e
	}
	for _, commands := range listReplays(o, s.streamIDs) {
		s.spent++
		after, replies, err := s.oracle.execute(s.keys, before, commands)
		if err != nil {
			s.err = err
			return effect{}
		}
		if o.outcome == linear.Unknown || matchReplies(o, replies, s.expiries) {
			e.after = append(e.after, after)
		} else {
			e.expected = joinReplies(replies)
		}
	}
	s.steps[id] = e
	return e
}

func (s *search) noteDeadEnd(p position, next []int) {
	progress := cmp.Or(slices.Index(p.marks, waiting)-slices.Index(s.best.marks, waiting), p.explained-s.best.explained)
	if progress <= 0 {
		return
	}
	s.best, s.expected = p, map[*operation]string{}
	for _, i := range next {
		s.expected[s.operations[i]] = s.apply(p.values, s.operations[i]).expected
	}
}

func (s *search) describe(keys Keys, all []*operation) string {
	var b strings.Builder
	fmt.Fprintf(&b, "Bucket %s, keys %s, from %s. The first column gives the longest legal order.\n",
		keys.Bucket, keys.Names, all[0].begin.Format("15:04:05.000"))
	b.WriteString("order  sent/ms  reply/ms\n")
	for _, o := range all {
		rank := ""
		if i := slices.Index(s.best.order, o); i >= 0 {
			rank = strconv.Itoa(i + 1)
		}
		fmt.Fprintf(&b, "%4s %s\n", rank, o.describe(all[0].begin))
		if expected := s.expected[o]; expected != "" {
			fmt.Fprintf(&b, "%28s cannot come next. Redis: %s\n", "^^^", expected)
		}
	}
	return padding.ReplaceAllString(b.String(), "_...")
}
