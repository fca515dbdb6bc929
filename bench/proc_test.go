package bench

import (
	"os"
	"runtime"
	"testing"
)

func TestCPUMeter(t *testing.T) {
	if _, err := os.Stat("/proc/self/stat"); err != nil {
		t.Skip("there is no /proc")
	}
	const work = 5 * tick
	var m cpuMeter
	m.start([]int{os.Getpid()})
	for until := m.spent.servers + work; ; {
		if used, _, err := cpuOf(os.Getpid()); err != nil || used >= until {
			break
		}
	}
	m.stop()
	if !m.ok || m.spent.servers < work || m.spent.self < work {
		t.Errorf("%+v", m)
	}
	m.start([]int{os.Getpid(), 1 << 30})
	if m.stop(); m.ok {
		t.Error("the meter accepted a nonexistent process")
	}
}

func TestCosts(t *testing.T) {
	pids := []int{os.Getpid()}
	before, err := readCosts(pids)
	if err != nil {
		t.Skip("the kernel provides no counters: ", err)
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
	after, err := readCosts(pids)
	// The bounds are loose, because reading the counters and the test's own output add system calls and
	// written bytes.
	each := after.subtract(before).perRequest(writes)
	if err != nil || each.Calls < 1 || each.Calls > 10 || each.Written < size || each.Written > 2*size || each.Faults < 0 {
		t.Errorf("%+v, %v", each, err)
	}
	if _, err := readCosts([]int{-1}); err == nil {
		t.Error("got costs for a nonexistent process")
	}
}

func TestResidentOf(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("it needs /proc")
	}
	if r, err := ResidentOf(os.Getpid()); err != nil || r.Anon == 0 || r.Peak < r.Anon {
		t.Errorf("%+v, %v", r, err)
	}
	if _, err := ResidentOf(-1); err == nil {
		t.Error("got memory for a nonexistent process")
	}
}

func TestSlope(t *testing.T) {
	if got := Slope([]float64{0, 10, 20, 30}, []float64{5, 26, 44, 65}); !isNear(got, 2) {
		t.Errorf("%v", got)
	}
	if Slope(nil, nil) != 0 || Slope([]float64{1, 1}, []float64{2, 3}) != 0 {
		t.Error("Slope of fewer than two distinct points is not 0")
	}
}
