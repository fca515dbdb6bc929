package waitqueue

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
)

// TestQueues runs scripts of clients that wait at one key. Each step is a verb and a number, usually a
// ticket's. The tickets that the step must wake follow a colon. A ticket's node is its number divided by 10.
func TestQueues(t *testing.T) {
	for name, steps := range map[string][]string{
		"who came first is called first":                    {"look 2", "rest 2", "look 1", "rest 1", "store: 2", "store: 1"},
		"nobody is called twice at once":                    {"look 1", "rest 1", "store: 1", "store", "look 1", "rest 1: 1", "look 1", "rest 1"},
		"what is stored while a client looks is not missed": {"look 1", "store", "rest 1: 1"},
		"who leaves passes on what it was called for":       {"look 1", "rest 1", "look 2", "rest 2", "store: 1", "leave 1: 2"},
		"who leaves uncalled passes on nothing":             {"look 1", "rest 1", "look 2", "rest 2", "leave 1", "store: 2"},
		"who is served is out of the line":                  {"look 1", "rest 1", "look 2", "rest 2", "store: 1", "serve 1", "store: 2"},
		"more is there":                                     {"look 1", "rest 1", "look 2", "rest 2", "store: 1", "serve-left 1: 2"},
		"a key that holds two": {
			"look 1", "rest 1", "look 2", "rest 2", "look 3", "rest 3", "hold 2: 1 2", "hold 2", "serve 1", "hold 2: 3",
		},
		"a key that concerns all":                         {"look 1", "rest 1", "look 2", "rest 2", "concern: 1 2"},
		"who leaves something for others has them called": {"look 1", "rest 1", "look 2", "rest-left 2: 1"},
		"somebody was called for what is left":            {"look 1", "rest 1", "look 2", "rest 2", "store: 1", "look 3", "rest-left 3"},
		"a node that was called and did not look here":    {"look 1", "rest 1", "look 2", "rest 2", "store: 1", "answer 1: 2"},
		"a node that answers for an earlier call": {
			"look 1", "rest 1", "store: 1", "look 1", "rest 1", "store: 1", "answer-earlier 1", "answer 1", "store",
		},
		"a node that is forgotten": {"look 11", "rest 11", "look 12", "rest 12", "look 21", "rest 21", "store: 11", "forget 1: 21"},
		"places from an earlier home": {
			"look 3", "rest 3", "look-since 2", "rest 2", "look-since 1", "rest 1", "store: 1", "store: 2", "store: 3",
		},
	} {
		l := &queueTester{wakeSeqs: map[uint64]uint32{}, now: 100}
		for i, step := range steps {
			do, want, _ := strings.Cut(step, ":")
			if got := l.runStep(t, do); got != strings.TrimSpace(want) {
				t.Errorf("%s: step %d, %s: called %q", name, i+1, step, got)
			}
		}
	}
}

type queueTester struct {
	Queues

	wakeSeqs map[uint64]uint32 // sequence number of each ticket's latest wakeup
	now      kv.HLC
}

var jobs = kv.Key{Bucket: "b", Name: "jobs", Kind: kv.ItemZSet}

// runStep executes one step, and returns the numbers of the tickets that it woke.
func (l *queueTester) runStep(t *testing.T, step string) string {
	t.Helper()
	verb, number := step, uint64(0)
	if _, err := fmt.Sscan(step, &verb, &number); err != nil && verb != "store" && verb != "concern" {
		t.Fatal(step, err)
	}
	ticket := Ticket{Node: kv.NodeID(number / 10), Number: number}
	l.now++
	switch verb {
	case "look":
		l.BeginAttempt(ticket, jobs, l.now, l.now)
	case "look-since":
		l.BeginAttempt(ticket, jobs, kv.HLC(number), l.now)
	case "rest", "rest-left":
		l.Wait(ticket, verb == "rest-left")
	case "serve", "serve-left":
		l.Complete(ticket, verb == "serve-left")
	case "leave":
		l.Leave(ticket)
	case "answer":
		l.AckWakeup(Wakeup{ticket, l.wakeSeqs[number]})
	case "answer-earlier":
		l.AckWakeup(Wakeup{ticket, l.wakeSeqs[number] - 1})
	case "forget":
		l.RemoveNode(kv.NodeID(number))
	case "hold":
		l.LengthChanged(jobs, int(number))
	case "concern":
		l.StreamChanged(jobs)
	case "store":
		l.ItemStored(jobs)
	default:
		t.Fatal(step)
	}
	calls := l.TakeWakeups()
	called := make([]uint64, len(calls))
	for i, c := range calls {
		l.wakeSeqs[c.Number], called[i] = c.Seq, c.Number
	}
	return strings.Trim(fmt.Sprint(called), "[]")
}

// A new stream entry wakes one consumer of each group, and all plain readers.
func TestStreamWakesOnePerGroup(t *testing.T) {
	var l Queues
	for number, group := range []string{"a", "a", "", "b", "", "b"} {
		at, ticket := jobs, Ticket{1, uint64(number)}
		at.Item = group
		l.BeginAttempt(ticket, at, kv.HLC(number+1), kv.HLC(number+1))
		l.Wait(ticket, false)
	}
	l.StreamChanged(jobs)
	l.StreamChanged(jobs) // the next consumer sleeps until the first has made its attempt
	called := make([]uint64, 0, 4)
	for _, c := range l.TakeWakeups() {
		called = append(called, c.Number)
	}
	if !slices.Equal(called, []uint64{0, 3, 2, 4}) {
		t.Error("called:", called)
	}
	if l.RemoveNode(1); len(l.groupQueues) > 0 {
		t.Error("empty lines stay:", l.groupQueues)
	}
}

// BeginAttempt returns the number of earlier tickets, which have priority for the items.
func TestBeginAttempt(t *testing.T) {
	var l Queues
	look := func(number uint64) int {
		before, ok := l.BeginAttempt(Ticket{1, number}, jobs, kv.HLC(number), kv.HLC(number))
		if !ok {
			t.Error(number, "was refused")
		}
		return before
	}
	if got := []int{look(5), look(7), look(6), look(5)}; !slices.Equal(got, []int{0, 1, 1, 0}) {
		t.Error(got)
	}
	l.Wait(Ticket{1, 5}, false)
	l.Wait(Ticket{1, 6}, false)
	l.ItemStored(jobs)
	l.ItemStored(jobs)
	if got := []int{look(6), look(7)}; !slices.Equal(got, []int{0, 2}) { // ticket 6 was woken, so no ticket has priority over it
		t.Error(got)
	}
}

// A node's visit number stays the same for as long as the node has tickets.
func TestVisit(t *testing.T) {
	var l Queues
	one, two := Ticket{1, 1}, Ticket{1, 2}
	l.BeginAttempt(one, jobs, 5, 10)
	l.BeginAttempt(two, jobs, 5, 20)
	l.Leave(one)
	if got := l.Visit(1); got != 10 {
		t.Error("the visit is", got)
	}
	l.Leave(two)
	if got := l.Visit(1); got != 0 || l.Len() != 0 || len(l.byKey) != 0 {
		t.Error("the node has no tickets, and its visit is", got)
	}
	if l.BeginAttempt(one, jobs, 5, 30); l.Visit(1) != 30 {
		t.Error("the next visit is", l.Visit(1))
	}
}

// One ticket is woken for each stored item, but at most maxWoken at a time.
func TestWakeupLimit(t *testing.T) {
	var l Queues
	for i := range uint64(3 * maxWoken) {
		l.BeginAttempt(Ticket{1, i}, jobs, kv.HLC(i), kv.HLC(i))
		l.Wait(Ticket{1, i}, false)
	}
	for range 2 * maxWoken {
		l.ItemStored(jobs)
	}
	called := l.TakeWakeups()
	if len(called) != maxWoken {
		t.Fatal(len(called), "were called at once")
	}
	for len(called) > 0 {
		l.Complete(called[0].Ticket, false)
		called = append(called[1:], l.TakeWakeups()...)
	}
	if l.Len() != maxWoken {
		t.Error(l.Len(), "were not served")
	}
}
