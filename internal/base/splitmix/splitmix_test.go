package splitmix

import "testing"

func TestMatchesReferenceImplementation(t *testing.T) {
	var state uint64
	for _, want := range []uint64{0xe220a8397b1dcdaf, 0x6e789e6aa1b965f4, 0x06c45d188009454f} {
		if got := Hash(state); got != want {
			t.Errorf("Hash(%#x) = %#x, want %#x", state, got, want)
		}
		state += Increment
	}
}
