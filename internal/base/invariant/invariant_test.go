package invariant

import (
	"slices"
	"testing"
)

func TestFailuresPanicUnlessRecorded(t *testing.T) {
	r := StartRecording()
	for _, epoch := range []int{1, 1, 2} {
		Failf("epoch %d", epoch)
	}
	if got := r.Stop(); !slices.Equal(got, []string{"epoch 1", "epoch 2"}) || r.Stop() != nil {
		t.Errorf("recorded %q", got)
	}
	defer func() {
		if got := recover(); got != "broken invariant: epoch 3" {
			t.Errorf("the panic is %v", got)
		}
	}()
	Failf("epoch %d", 3)
}
