package bench

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"
)

func TestParseStat(t *testing.T) {
	const line = "42 (a) b (c) S 1 42 42 0 -1 4194304 100 0 0 0 250 50 7 8 20 0 9 0 1 2 3"
	if own, ended, err := parseStat([]byte(line)); err != nil || own != 3*time.Second || ended != 150*time.Millisecond {
		t.Errorf("got %v, %v, %v", own, ended, err)
	}
	for _, bad := range []string{"", "42 (a) S", "42 (a) S 1 42 42 0 -1 4194304 100 0 0 0 x 50 7 8"} {
		if own, _, err := parseStat([]byte(bad)); err == nil {
			t.Errorf("%q: %v", bad, own)
		}
	}
}

func TestParseBusy(t *testing.T) {
	const text = "cpu  100 20 30 9999 888 40 10 0 0 0\ncpu0 1 2 3 4 5 6 7\n"
	if got, err := parseBusy([]byte(text)); err != nil || got != 2*time.Second {
		t.Errorf("got %v, %v", got, err)
	}
	for _, bad := range []string{"", "cpu 1 2 3", "intr 1 2 3 4 5 6 7 8", "cpu a b c d e f g"} {
		if got, err := parseBusy([]byte(bad)); err == nil {
			t.Errorf("%q: %v", bad, got)
		}
	}
}

func FuzzParseStat(f *testing.F) {
	f.Add([]byte("42 (a) S 1 42 42 0 -1 4194304 100 0 0 0 250 50 7 8"))
	f.Fuzz(func(_ *testing.T, b []byte) {
		_, _, _ = parseStat(b)
		_, _ = parseBusy(b)
	})
}

// The CPU time of a child counts for its parent, both while the child runs and after it has exited.
func TestCPUOfChildren(t *testing.T) {
	if lists, _ := filepath.Glob("/proc/self/task/*/children"); len(lists) == 0 {
		t.Skip("the kernel does not list children")
	}
	const work = 5 * tick
	parent := exec.CommandContext(t.Context(), "sh", "-c", "(while :; do :; done) & read line; kill $!; wait; read line; exit 0")
	orders, err := parent.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := parent.Start(); err != nil {
		t.Fatal(err)
	}
	pid := parent.Process.Pid
	var running, own, ended time.Duration
	for running < work && err == nil {
		running, err = CPUOf([]int{pid})
	}
	if _, errWrite := orders.Write([]byte("end it\n")); err != nil || errWrite != nil {
		t.Fatal(err, errWrite)
	}
	for ended == 0 && err == nil {
		own, ended, err = cpuOf(pid)
	}
	if err != nil || own >= work || ended < running-own {
		t.Errorf("%v while the child ran, then %v of its parent and %v of its own: %v", running, own, ended, err)
	}
	if err := errors.Join(orders.Close(), parent.Wait()); err != nil {
		t.Error(err)
	}
}

func TestCPUMeter(t *testing.T) {
	if _, err := os.Stat("/proc/self/stat"); err != nil {
		t.Skip("there is no /proc")
	}
	const work = 5 * tick
	var m cpuMeter
	m.begin([]int{os.Getpid()})
	for until := m.spent.servers + work; ; {
		if used, _, err := cpuOf(os.Getpid()); err != nil || used >= until {
			break
		}
	}
	m.finish()
	// The machine-wide total is a different clock, read at a different time, so it is only checked for being
	// positive.
	if !m.ok || m.spent.servers < work || m.spent.self < work || m.spent.all <= 0 {
		t.Errorf("%+v", m)
	}
	m.begin([]int{os.Getpid(), 1 << 30})
	if m.finish(); m.ok {
		t.Error("a process that is not there was measured")
	}
}
