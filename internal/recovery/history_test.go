package recovery

import (
	"slices"
	"testing"
)

func at(starts, nonce, chapter uint64) Position {
	return Position{Start: Start{Number: starts, Nonce: nonce}, Checkpoint: chapter}
}

// TestCheckHistory checks that CheckHistory reports data loss exactly when a member remembers an entry that
// is missing from a node's History.
func TestCheckHistory(t *testing.T) {
	fresh := History{Recent: []Position{at(1, 10, 0)}}
	announced := History{Base: at(4, 40, 2), Recent: []Position{at(5, 50, 0), at(6, 60, 0)}}
	for _, c := range []struct {
		name       string
		remembered Position
		announced  History
		want       Position
		ok         bool
	}{
		{"the first start", Position{}, fresh, at(1, 10, 0), true},
		{"a repetition", at(1, 10, 0), fresh, at(1, 10, 0), true},
		{"an empty disk", at(3, 30, 0), fresh, at(3, 30, 0), false},
		{"an empty disk that started once, as before", at(1, 99, 0), fresh, at(1, 99, 0), false},
		{"the next start", at(4, 40, 2), announced, at(6, 60, 0), true},
		{"a member that was down", at(2, 20, 0), announced, at(6, 60, 0), true},
		{"a member that stored an unregistered start", at(5, 50, 0), announced, at(6, 60, 0), true},
		{"the same attempt on another disk", at(5, 51, 0), announced, at(5, 51, 0), false},
		{"the attempt registered, and the disk forgot", at(5, 50, 1), announced, at(5, 50, 1), false},
		{"a later checkpoint", at(4, 40, 3), announced, at(4, 40, 3), false},
		{"a later start", at(7, 70, 0), announced, at(7, 70, 0), false},
		{"a delayed announcement of the previous checkpoint", at(4, 40, 2), History{Base: at(4, 40, 1)}, at(4, 40, 2), false},
		{"a lost checkpoint that was recorded", at(5, 50, 3), History{Recent: []Position{at(5, 50, 3), at(6, 60, 0)}}, at(6, 60, 0), true},
		{"the checkpoint after it", at(5, 50, 4), History{Recent: []Position{at(5, 50, 3), at(6, 60, 0)}}, at(5, 50, 4), false},
		{"a new checkpoint", at(4, 40, 1), History{Base: at(4, 40, 2)}, at(4, 40, 2), true},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got, ok := CheckHistory(c.remembered, c.announced); got != c.want || ok != c.ok {
				t.Errorf("CheckHistory = %v, %v; want %v, %v", got, ok, c.want, c.ok)
			}
		})
	}
}

func TestHistory(t *testing.T) {
	var h History
	same := func(what string, got History, sure Position, since ...Position) {
		t.Helper()
		if got.Base != sure || !slices.Equal(got.Recent, since) {
			t.Errorf("%s: %v, want %v and %v", what, got, sure, since)
		}
	}
	one := h.withStart(Start{1, 10}, 0)
	same("the first start", one, Position{}, at(1, 10, 0))
	two := one.withStart(Start{2, 20}, 0)
	same("a start before the last registered", two, Position{}, at(1, 10, 0), at(2, 20, 0))
	same("the original history is unchanged", one, Position{}, at(1, 10, 0))
	three := two.withoutEarlierStarts().withCheckpoint()
	same("registered", two.withoutEarlierStarts(), at(2, 20, 0))
	same("a new checkpoint", three, at(2, 20, 1))
	same("registered again", three.withoutEarlierStarts(), at(2, 20, 1))
	same("lost a start", two.withRollback(at(5, 50, 3), Start{6, 60}), Position{}, at(1, 10, 0), at(2, 20, 0), at(5, 50, 3), at(6, 60, 0))
	same("lost an attempt", two.withRollback(at(1, 11, 0), Start{3, 20}), Position{}, at(1, 10, 0), at(1, 11, 0), at(2, 20, 0), at(3, 20, 0))
	same("lost checkpoints", three.withRollback(at(2, 20, 7), Start{3, 20}), at(2, 20, 1), at(2, 20, 7), at(3, 20, 0))
	same("nothing known to be lost", three.withRollback(Position{}, Start{3, 20}), at(2, 20, 1), at(3, 20, 0))
}

func TestHistoryIsBounded(t *testing.T) {
	var h History
	for i := range uint64(3 * maxRecent) {
		h = h.withStart(Start{i + 1, i}, 0)
	}
	if len(h.Recent) != maxRecent || h.Tip() != at(3*maxRecent, 3*maxRecent-1, 0) {
		t.Errorf("%d starts that end with %v", len(h.Recent), h.Tip())
	}
	if got, err := decodeHistory(encodeHistory(h)); err != nil || !slices.Equal(got.Recent, h.Recent) {
		t.Errorf("the longest history cannot be stored: %v, %v", got, err)
	}
}

// A member that was down during more restarts of a node than its history can list must not report a rollback.
func TestFullHistoryKeepsRegisteredStarts(t *testing.T) {
	var h History
	for i := range uint64(3 * maxRecent) {
		h = h.withStart(Start{i + 1, i}, i)
	}
	for i := range uint64(3 * maxRecent) {
		if !h.Contains(at(i+1, i, 0)) {
			t.Fatalf("start %d is missing from %v", i+1, h)
		}
	}
}
