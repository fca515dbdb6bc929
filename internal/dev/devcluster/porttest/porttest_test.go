package porttest

import "testing"

func isAlwaysFree(int) bool { return true }

// A second process starts its search at the same range as the first, while no node has opened a port there yet.
func TestReservedBaseIsNotGivenOutAgain(t *testing.T) {
	attempts.Store(0)
	first := Reserve(t, isAlwaysFree)
	attempts.Store(0)
	if second := Reserve(t, isAlwaysFree); second == first {
		t.Errorf("the base %d was reserved twice", first)
	}
}

func TestRangeInUseIsSkipped(t *testing.T) {
	inUse := 0
	base := Reserve(t, func(base int) bool {
		if inUse == 0 {
			inUse = base
		}
		return base != inUse
	})
	if base == inUse {
		t.Errorf("the base %d was reserved although its ports are in use", base)
	}
}
