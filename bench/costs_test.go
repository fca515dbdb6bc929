package bench

import (
	"os"
	"testing"
)

func TestCosts(t *testing.T) {
	pids := []int{os.Getpid()}
	before, err := costsOf(pids)
	if err != nil {
		t.Skip("the kernel does not say: ", err)
	}
	f, err := os.Create(t.TempDir() + "/file")
	if err != nil {
		t.Fatal(err)
	}
	const writes, size = 100, 1000
	for range writes {
		if _, err := f.Write(make([]byte, size)); err != nil {
			t.Fatal(err)
		}
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	after, err := costsOf(pids)
	// The bounds are loose, because reading the counters and the test's own output add calls and bytes.
	each := after.since(before).each(writes)
	if err != nil || each.Calls < 1 || each.Calls > 10 || each.Written < size || each.Written > 2*size || each.Faults < 0 {
		t.Errorf("%+v, %v", each, err)
	}
	if _, err := costsOf([]int{-1}); err == nil {
		t.Error("a process that is none has costs")
	}
}
