package fanout

import (
	"errors"
	"testing"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

var errConnLost = errors.New("connection lost")

var key = kv.Key{Bucket: "b", Name: "k"}

// If a peer's cluster view is out of date, Call retries once and includes the full view. If the peer's view
// is newer, Call returns the peer's error, from which the caller can update its own view.
func TestCallResendsView(t *testing.T) {
	old := coordtest.Layout(t, 1, nil, coordtest.Member(0))
	behind, mine := coordtest.View(t, old), coordtest.View(t, old, coordtest.Layout(t, 2, old, coordtest.Member(0), coordtest.Member(1)))
	p, err := quorum.NewPlan(mine, key, 1)
	if err != nil {
		t.Fatal(err)
	}
	ahead, err := mine.Retire(old.Hash())
	if err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		name  string
		first error
		then  error
		calls int
		newer bool
	}{
		{"success", nil, nil, 1, false},
		{"older view", message.MarkNotRun(&message.StaleViewError{View: behind}), nil, 2, false},
		{"older view twice", message.MarkNotRun(&message.StaleViewError{View: behind}), &message.StaleViewError{View: behind}, 2, false},
		{"newer view", message.MarkNotRun(&message.StaleViewError{View: ahead}), nil, 1, true},
		{"older view, then newer view", message.MarkNotRun(&message.StaleViewError{View: behind}), &message.StaleViewError{View: ahead}, 2, true},
		{"another error", errConnLost, nil, 1, false},
	} {
		calls := 0
		_, err := Call(p, func(f message.Fence) (struct{}, error) {
			if calls++; f.Digest != mine.Digest() || (len(f.Full) > 0) != (calls == 2) {
				t.Errorf("%s: call %d has the wrong fence %+v", tt.name, calls, f)
			}
			if calls == 1 {
				return struct{}{}, tt.first
			}
			return struct{}{}, tt.then
		})
		if calls != tt.calls || (message.NewerView(p, err) != nil) != tt.newer {
			t.Errorf("%s: wrong number of calls (%d) or wrong error (%v)", tt.name, calls, err)
		}
		if want := tt.then; calls == 2 && !errors.Is(err, want) {
			t.Errorf("%s: got error %v, want %v", tt.name, err, want)
		}
	}
}
