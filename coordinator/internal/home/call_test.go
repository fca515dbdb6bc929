package home

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// In a linearizable bucket, a reply is not final if a later attempt may also have run. The reply could be
// from a deposed leader, with a result that the new leader never saw.
func TestFindFinalReply(t *testing.T) {
	const notRun, inDoubt, open, replied = attemptNotRun, attemptInDoubt, attemptOpen, attemptReplied
	for _, test := range []struct {
		attempts []attemptPhase
		want     int
	}{
		{nil, -1},
		{[]attemptPhase{open}, -1},
		{[]attemptPhase{replied}, 0},
		{[]attemptPhase{replied, notRun}, 0},
		{[]attemptPhase{replied, open}, -1},
		{[]attemptPhase{replied, inDoubt}, -1},
		{[]attemptPhase{inDoubt, replied}, 1},
		{[]attemptPhase{replied, replied, notRun}, 1},
	} {
		attempts := make([]attemptState[int], len(test.attempts))
		for i, state := range test.attempts {
			attempts[i].state = state
		}
		if got := findFinalReply(attempts); got != test.want {
			t.Errorf("attempts %v: got %d, want %d", test.attempts, got, test.want)
		}
	}
}

var cart = kv.Key{Bucket: "cart", Name: "ann"}

var errConnRefused = errors.New("connection refused")

func TestFailuresNameNodes(t *testing.T) {
	pl, err := quorum.NewPlan(coordtest.View(t, coordtest.Layout(t, 1, nil, coordtest.Members(3)...)), cart, 3)
	if err != nil {
		t.Fatal(err)
	}
	id := coordtest.Member(1).ID
	refused := message.MarkNotRun(fmt.Errorf("call to node %v not run: %w", id, errConnRefused))
	c := &homeCall[int]{
		sq: new(Sequencer), attempts: []attemptState[int]{{owner: id}},
	}
	c.recordOutcome(pl, fanout.Outcome[int, int]{Err: refused})
	for _, text := range []string{pl.Failure(id, refused).Reason, c.exhaustedError(t.Context()).Error()} {
		if !strings.Contains(text, "call to node n2 not run") {
			t.Errorf("the error does not name n2: %s", text)
		}
	}
}
