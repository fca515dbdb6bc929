package home

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// A home that was deposed may have answered what its successor knows nothing of.
func TestAnswerThatHolds(t *testing.T) {
	const nothing, doubtful, open, answer = attemptNotRun, attemptInDoubt, attemptOpen, attemptReplied
	for _, test := range []struct {
		tries       []attemptPhase
		home, owner int
	}{
		{nil, -1, -1},
		{[]attemptPhase{open}, -1, -1},
		{[]attemptPhase{answer}, 0, 0},
		{[]attemptPhase{answer, nothing}, 0, 0},
		{[]attemptPhase{answer, open}, -1, 0},
		{[]attemptPhase{answer, doubtful}, -1, 0},
		{[]attemptPhase{doubtful, answer}, 1, 1},
		{[]attemptPhase{answer, answer, nothing}, 1, 1},
	} {
		tries := make([]attemptState[int], len(test.tries))
		for i, state := range test.tries {
			tries[i].state = state
		}
		if got := findFinalReply(tries, true); got != test.home {
			t.Errorf("%v of homes: %d", test.tries, got)
		}
		if got := findFinalReply(tries, false); got != test.owner {
			t.Errorf("%v: %d", test.tries, got)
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
	e := &homeCall[int]{
		Sequencer: &Sequencer{Writer: &write.Writer{Reader: new(read.Reader)}}, home: true, attempts: []attemptState[int]{{owner: id}},
	}
	e.recordOutcome(pl, fanout.Outcome[int, int]{Err: refused})
	for _, text := range []string{pl.Failure(id, refused).Reason, e.exhaustedError(t.Context()).Error()} {
		if !strings.Contains(text, "call to node n2 not run") {
			t.Errorf("the error does not name n2: %s", text)
		}
	}
}
