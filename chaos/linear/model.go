// Package linear checks that the replies to Redis commands are linearizable. The simulation and starling chaos share it.
//
// A [Workload] generates commands for one object, which is a key or a few keys of one group. Each [Command] carries its
// specification: the reply of a single Redis server, and its effect. The caller records an [Operation] for each command
// that it sends, and [Check] searches for an order of them that explains all replies.
package linear

import (
	"cmp"
	"fmt"
	"hash/maphash"
	"math"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// objectState is the state that a single Redis server would hold for one object: a key, or a few keys that
// change together atomically. It is comparable, so that porcupine, the linearizability checker, can recognize
// states that it has already explored.
type objectState struct {
	// slots are the object's keys, fields or lists. An empty string means that the slot does not exist.
	slots [3]string
	// ttl is the ID of the command that set the current TTL of slots[0], or 0 if slots[0] has no TTL.
	ttl int
	// applied has a bit for each operation that has taken effect, by its position in the history.
	applied [maxOperations / 64]uint64
}

// maxOperations is the maximum number of operations in the history of one tested object. Each expiry of a TTL
// counts as an operation.
const maxOperations = 512

func (s *objectState) hasApplied(position int) bool {
	return s.applied[position/64]>>(position%64)&1 != 0
}

// Command is a Redis command, with a model of how a single correct server would execute it.
type Command struct {
	Args []string
	// Label replaces Args in reports, if it is set.
	Label string
	// apply executes the command on the model, and returns the reply of a single server.
	apply func(s *objectState) string
	// normalize converts a real server's reply to the form that apply returns. The default, if normalize is
	// nil, joins the reply's elements with spaces.
	normalize func(elements []string) string
	Access    Access
	// ttl is the TTL that the command may set on its key. ttlID identifies that TTL in the model: the command
	// stores ttlID in [objectState.ttl] when it sets the TTL.
	ttl   time.Duration
	ttlID int
}

// Access classifies a command as a write, a read by a script, or a plain read.
type Access int

// These are the ways in which a command can access a key.
const (
	Write      Access = iota
	ScriptRead        // a read by a script, which runs at the replica that orders the key's writes
	PlainRead         // a plain read command, which any quorum of replicas may serve
)

// String returns the command as reports show it.
func (c Command) String() string {
	if c.Label != "" {
		return c.Label
	}
	return strings.Join(c.Args, " ")
}

// Outcome says what a client knows about the effect of a command.
type Outcome uint8

// These are the possible outcomes of a command. A command that is still running counts as Unknown.
const (
	Unknown Outcome = iota // the command may take effect once, at any later time
	OK                     // the command has a reply, which must match the model
	Failed                 // the command was refused, and must never take effect
)

// Operation is one execution of a command, as its client saw it.
type Operation struct {
	Command

	Node       int
	Begin, End time.Duration
	Done       bool
	Outcome    Outcome
	Reply      string
	// AnyReply is set for a write that began before its bucket was made linearizable. The write must take
	// effect, but its reply is not checked.
	AnyReply bool
	// Weak is set for a read that may show unacknowledged writes.
	Weak bool
}

// Interpret takes the elements of a server's reply to c. It returns whether the command succeeded, failed or
// has an unknown outcome, and the reply in the form that the model uses.
func (c Command) Interpret(elements []string) (Outcome, string) {
	switch {
	case IsError(elements):
		return classifyError(elements[0]), elements[0]
	case c.normalize != nil:
		return OK, c.normalize(elements)
	}
	return OK, strings.Join(elements, " ")
}

// classifyError decides from an error reply whether the command failed or may have taken effect. An error
// that no injected fault can cause counts as an ordinary reply, so that the linearizability check fails.
func classifyError(reply string) Outcome {
	code, _, _ := strings.Cut(reply, " ")
	switch {
	case code == "-TIMEOUT", strings.Contains(reply, "context deadline exceeded"):
		return Unknown
	case code == "-NOREPLICAS", code == "-LOADING", code == "-TRYAGAIN", code == "-OOM", strings.HasSuffix(reply, "nothing was written"):
		return Failed
	}
	return OK
}

// never is the end time of an operation with an unknown outcome. Porcupine may order such an operation after
// all others, where it has no visible effect.
const never = time.Duration(math.MaxInt64)

// ExpiryTolerance is how much earlier or later than its exact time a key may expire. Nodes estimate the
// cluster's time from messages, so message delays limit their precision.
const ExpiryTolerance = 250 * time.Millisecond

// modelStep is an operation, or the expiry of a key, as porcupine sees it.
type modelStep struct {
	Operation

	position int
	// requires is the index in the history of a step that must take effect before this one, or -1.
	requires int
}

// modelSteps converts the part of the history before the time until into steps for the linearizability
// checker. It leaves out refused commands and reads without a reply. Each TTL becomes a step of its own,
// which deletes the key at some moment around the expiry time.
func modelSteps(history []*Operation, until time.Duration) []modelStep {
	var steps []modelStep
	for _, o := range slices.SortedStableFunc(slices.Values(history), func(a, b *Operation) int { return cmp.Compare(a.Begin, b.Begin) }) {
		step := modelStep{Operation: *o, position: len(steps), requires: -1}
		if o.Outcome != OK || o.End > until {
			step.End, step.AnyReply = never, true
		}
		if o.Begin > until || o.Outcome == Failed || step.End == never && o.Access != Write {
			continue
		}
		if step.End == never {
			step.requires = lastEqualUnknown(steps, o)
		}
		steps = append(steps, step)
		if o.ttl > 0 {
			steps = append(steps, expiryStep(step))
		}
	}
	return steps
}

// lastEqualUnknown returns the position of the last step with an unknown outcome and the same command as o,
// or -1. Such steps are interchangeable, so the search tries them in only one order instead of trying every
// subset.
func lastEqualUnknown(steps []modelStep, o *Operation) int {
	for i, step := range slices.Backward(steps) {
		if step.End == never && slices.Equal(step.Args, o.Args) {
			return i
		}
	}
	return -1
}

func expiryStep(set modelStep) modelStep {
	expiry := Operation{Begin: set.Begin + set.ttl - ExpiryTolerance, End: never, AnyReply: true}
	if set.End != never {
		expiry.End = set.End + set.ttl + ExpiryTolerance
	}
	expiry.apply = func(s *objectState) string {
		if s.ttl == set.ttlID {
			s.slots[0], s.ttl = "", 0
		}
		return ""
	}
	return modelStep{Operation: expiry, position: set.position + 1, requires: set.position}
}

// execute applies the operation to the model state s and returns the new state. It also reports whether the
// operation is possible in s and would give the reply that the client saw.
func (m *modelStep) execute(s objectState) (objectState, bool) {
	if m.requires >= 0 && !s.hasApplied(m.requires) {
		return s, false
	}
	reply := m.apply(&s)
	s.applied[m.position/64] |= 1 << (m.position % 64)
	return s, m.AnyReply || reply == m.Reply
}

// Result says whether [Check] found a history linearizable.
type Result int

// The results. Legal means that the history is linearizable, and Illegal that it is not.
const (
	Undecided Result = iota // the search used up its budget, so the history may be legal or not
	Legal
	Illegal
)

// Check searches for an order of the operations that explains their replies. A search gives up after budget
// steps of the model. That bounds its time and memory, and the result does not depend on the machine's load.
// A history with reads marked [Operation.Weak] may be searched several times, each time with the full budget.
func Check(history []*Operation, budget int) Result { return checkUntil(history, never, budget) }

// weakReadDepths limits how many unacknowledged writes a read marked [Operation.Weak] may show. The checker
// searches a history with each limit in turn, until a search succeeds.
//
// Low limits come first, because they are much cheaper to search and usually suffice. For example, dozens of
// writes may run during a backup, which counts as a weak read. Yet the backup rarely contains a write that is
// later lost.
var weakReadDepths = []int{0, 1, 2, 3, maxOperations}

// checkUntil checks the part of a history up to the time until.
func checkUntil(history []*Operation, until time.Duration, budget int) (result Result) {
	steps := modelSteps(history, until)
	hasWeakReads := slices.ContainsFunc(steps, func(step modelStep) bool { return step.Weak })
	for _, depth := range weakReadDepths {
		s := search{steps: steps, weakReadDepth: depth, budget: budget}
		if result = s.run(); result == Legal || !hasWeakReads {
			break
		}
	}
	return result
}

// search is one run of porcupine over a history.
type search struct {
	steps         []modelStep
	weakReadDepth int
	budget        int // remaining model steps; once it is negative, every step fails, which ends the search
}

func (s *search) run() Result {
	operations := make([]porcupine.Operation, len(s.steps))
	for i := range s.steps {
		operations[i] = porcupine.Operation{Input: &s.steps[i], Call: int64(s.steps[i].Begin), Return: int64(s.steps[i].End)}
	}
	seed := maphash.MakeSeed()
	model := porcupine.Model{
		Init: func() any { return objectState{} },
		Hash: func(state any) uint64 { return maphash.Comparable(seed, state) },
		Step: func(state, input, _ any) (bool, any) {
			if s.budget--; s.budget < 0 {
				return false, state
			}
			before, step := state.(objectState), input.(*modelStep) //nolint:forcetypeassert,errcheck // as passed to porcupine here
			after, ok := step.execute(before)
			return ok || step.Weak && s.explainsWeakRead(step, before, s.weakReadDepth, make(map[objectState]bool)), after
		},
	}
	switch {
	case porcupine.CheckOperations(model, operations):
		return Legal
	case s.budget < 0:
		return Undecided
	}
	return Illegal
}

// explainsWeakRead reports whether a read's reply is legal if the read may see unfinished writes. Starting
// from the given state, it tries applying writes that have begun but not taken effect, at most depth of them.
//
// A stale reply is still illegal, because the state already includes every write that was acknowledged before
// the read began.
func (s *search) explainsWeakRead(read *modelStep, state objectState, depth int, tried map[objectState]bool) bool {
	if s.budget--; s.budget < 0 || tried[state] {
		return false
	}
	tried[state] = true
	if _, ok := read.execute(state); ok || depth == 0 {
		return ok
	}
	for i := range s.steps {
		write := &s.steps[i]
		if write.Access != Write || write.Begin > read.End || state.hasApplied(i) || write.requires >= 0 && !state.hasApplied(write.requires) {
			continue
		}
		// Apply the write even if its result here differs from the reply that its client received. A write
		// can be attempted twice: the read may have seen a first attempt that was later lost, while the
		// client's reply came from the second.
		if next, _ := write.execute(state); s.explainsWeakRead(read, next, depth-1, tried) {
			return true
		}
	}
	return false
}

// FirstViolation returns the earliest operation whose reply makes the history fail [Check]. Call it only if
// Check did not return [Legal] for the whole history.
func FirstViolation(history []*Operation, budget int) *Operation {
	replied := slices.DeleteFunc(slices.Clone(history), func(o *Operation) bool { return o.Outcome != OK })
	if len(replied) == 0 {
		return nil
	}
	slices.SortStableFunc(replied, func(a, b *Operation) int { return cmp.Compare(a.End, b.End) })
	first := sort.Search(len(replied)-1, func(i int) bool { return checkUntil(history, replied[i].End, budget) != Legal })
	return replied[first]
}

// Describe returns the operation's line in a failure report. It subtracts the given start time from the times
// that it shows.
func (o *Operation) Describe(zero time.Duration) string {
	line := fmt.Sprintf("to %9.4f  n%d  %v -> %.200s", (o.End - zero).Seconds(), o.Node, o.Command, o.Reply)
	switch {
	case o.Outcome == Unknown:
		line += " (unknown outcome)"
	case o.Outcome == Failed:
		line += " (not applied)"
	case o.AnyReply:
		line += " (before homes: any reply is accepted)"
	case o.Weak:
		line += " (may show unacknowledged writes)"
	}
	return line
}
