package sim

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// objectState is what a single Redis server would hold for one object: a key, or a few keys of one group.
// It is comparable, so that porcupine can recognize states that it has already explored.
type objectState struct {
	// slots are the object's keys, fields or lists. An empty string means that the slot does not exist.
	slots [3]string
	// ttl identifies the command whose TTL the first slot has, or is 0.
	ttl int
	// applied has a bit for each operation that has taken effect, by its position in the history.
	applied [maxOperations / 64]uint64
}

// maxOperations limits the history of one object, expiries included.
const maxOperations = 512

func (s *objectState) hasApplied(position int) bool {
	return s.applied[position/64]>>(position%64)&1 != 0
}

// redisCommand is a command together with its specification.
type redisCommand struct {
	args []string
	// label replaces args in reports, if it is set.
	label string
	// apply executes the command on the model, and returns the reply of a single server.
	apply func(s *objectState) string
	// normalize converts a real reply to the form that apply returns. If it is nil, the elements are joined by spaces.
	normalize func(elements []string) string
	access    commandAccess
	// ttl is the TTL that the command may set. It then stores ttlID in [objectState.ttl].
	ttl   time.Duration
	ttlID int
}

// commandAccess says whether a command writes, and how it reads.
type commandAccess int

const (
	writeAccess commandAccess = iota
	scriptRead                // a read that the home serves
	plainRead                 // a read that a quorum may serve
)

func (c redisCommand) String() string {
	if c.label != "" {
		return c.label
	}
	return strings.Join(c.args, " ")
}

// operation is one execution of a command, as its client saw it.
type operation struct {
	redisCommand

	node       int
	begin, end time.Duration
	done       bool
	outcome    Outcome
	reply      string
	// anyReply is set for a write that began before its bucket had homes. It must take effect, but its reply is not checked.
	anyReply bool
	// weak is set for a read that may show unacknowledged writes.
	weak bool
}

// classifyError returns what an error reply promises. An error that the cluster's state does not explain counts as an
// ordinary reply, which the model then rejects.
func classifyError(reply string) Outcome {
	code, _, _ := strings.Cut(reply, " ")
	switch {
	case code == "-TIMEOUT", strings.Contains(reply, "context deadline exceeded"):
		return Unknown
	case code == "-NOREPLICAS", code == "-LOADING", code == "-TRYAGAIN", strings.HasSuffix(reply, "nothing was written"):
		return Failed
	}
	return OK
}

// never is the end of an operation with an unknown outcome. Porcupine may place it after all others, where it has no visible effect.
const never = time.Duration(math.MaxInt64)

// expiryTolerance is how far from its exact time a key may expire. Nodes estimate the cluster's time from messages, which take time.
const expiryTolerance = 250 * time.Millisecond

// modelStep is an operation, or the expiry of a key, as porcupine sees it.
type modelStep struct {
	operation

	position int
	// requires is the position of the step that must come first, or -1.
	requires int
}

// modelSteps returns the history as it was at the time until. It leaves out refused commands and reads without a reply.
// Each TTL becomes a step of its own, which deletes the key at some moment around the expiry time.
func modelSteps(history []*operation, until time.Duration) []modelStep {
	var steps []modelStep
	for _, o := range slices.SortedStableFunc(slices.Values(history), func(a, b *operation) int { return cmp.Compare(a.begin, b.begin) }) {
		step := modelStep{operation: *o, position: len(steps), requires: -1}
		if o.outcome != OK || o.end > until {
			step.end, step.anyReply = never, true
		}
		if o.begin > until || o.outcome == Failed || step.end == never && o.access != writeAccess {
			continue
		}
		if step.end == never {
			step.requires = lastEqualUnknown(steps, o)
		}
		steps = append(steps, step)
		if o.ttl > 0 {
			steps = append(steps, expiryStep(step))
		}
	}
	return steps
}

// lastEqualUnknown returns the position of the last step with an unknown outcome and the same command as o, or -1. Such steps
// are interchangeable, so one order of them is enough. That spares the search from trying every subset.
func lastEqualUnknown(steps []modelStep, o *operation) int {
	for i, step := range slices.Backward(steps) {
		if step.end == never && slices.Equal(step.args, o.args) {
			return i
		}
	}
	return -1
}

func expiryStep(set modelStep) modelStep {
	expiry := operation{begin: set.begin + set.ttl - expiryTolerance, end: never, anyReply: true}
	if set.end != never {
		expiry.end = set.end + set.ttl + expiryTolerance
	}
	expiry.apply = func(s *objectState) string {
		if s.ttl == set.ttlID {
			s.slots[0], s.ttl = "", 0
		}
		return ""
	}
	return modelStep{operation: expiry, position: set.position + 1, requires: set.position}
}

// execute returns the state after the step, and whether the step is possible and explains the reply.
func (m *modelStep) execute(s objectState) (objectState, bool) {
	if m.requires >= 0 && !s.hasApplied(m.requires) {
		return s, false
	}
	reply := m.apply(&s)
	s.applied[m.position/64] |= 1 << (m.position % 64)
	return s, m.anyReply || reply == m.reply
}

// explainsWeakRead reports whether a read's reply results from s and some writes that have begun but not taken effect.
// A write that was acknowledged before the read began is part of s already, so a stale reply has no such explanation.
func explainsWeakRead(read *modelStep, s objectState, steps []modelStep, tried map[objectState]bool) bool {
	if tried[s] {
		return false
	}
	tried[s] = true
	if _, ok := read.execute(s); ok {
		return true
	}
	for i := range steps {
		write := &steps[i]
		if write.access != writeAccess || write.begin > read.end || s.hasApplied(i) || write.requires >= 0 && !s.hasApplied(write.requires) {
			continue
		}
		// The write's own reply is irrelevant: the read may have seen an attempt that was lost.
		if next, _ := write.execute(s); explainsWeakRead(read, next, steps, tried) {
			return true
		}
	}
	return false
}

// checkTimeout limits the real time for one history. Histories are kept short, so that a check takes milliseconds.
const checkTimeout = time.Minute

// checkHistory checks the part of an object's history up to the time until. Call it outside of virtual time.
func checkHistory(history []*operation, until time.Duration) porcupine.CheckResult {
	steps := modelSteps(history, until)
	operations := make([]porcupine.Operation, len(steps))
	for i := range steps {
		operations[i] = porcupine.Operation{Input: &steps[i], Call: int64(steps[i].begin), Return: int64(steps[i].end)}
	}
	model := porcupine.Model{
		Init: func() any { return objectState{} },
		Step: func(state, input, _ any) (bool, any) {
			before, step := state.(objectState), input.(*modelStep) //nolint:forcetypeassert,errcheck // as passed to porcupine here
			after, ok := step.execute(before)
			return ok || step.weak && explainsWeakRead(step, before, steps, make(map[objectState]bool)), after
		},
	}
	return porcupine.CheckOperationsTimeout(model, operations, checkTimeout)
}

// firstViolation returns the earliest reply that makes a history non-linearizable. The whole history must be so.
func firstViolation(history []*operation) *operation {
	replied := slices.DeleteFunc(slices.Clone(history), func(o *operation) bool { return o.outcome != OK })
	slices.SortStableFunc(replied, func(a, b *operation) int { return cmp.Compare(a.end, b.end) })
	first := sort.Search(len(replied)-1, func(i int) bool { return checkHistory(history, replied[i].end) == porcupine.Illegal })
	return replied[first]
}

// describe returns the operation's line in a report, with times counted from zero.
func (o *operation) describe(zero time.Duration) string {
	line := fmt.Sprintf("to %9.4f  n%d  %v -> %.100s", (o.end - zero).Seconds(), o.node, o.redisCommand, o.reply)
	switch {
	case o.outcome == Unknown:
		line += " (unknown outcome)"
	case o.outcome == Failed:
		line += " (not applied)"
	case o.anyReply:
		line += " (before homes: any reply is accepted)"
	case o.weak:
		line += " (may show unacknowledged writes)"
	}
	return line
}
