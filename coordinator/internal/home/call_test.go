package home

import (
	"testing"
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
