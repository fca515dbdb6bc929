package bench

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/procfs"
)

func TestSumOtherCPU(t *testing.T) {
	const program, kernelThread = 4194304, 2129984
	all := make([]procfs.ProcStat, 0, 8)
	for _, p := range []struct{ pid, parent, flags int }{
		{1, 0, program},
		{7, 2, kernelThread},
		{10, 1, program},  // the shell
		{11, 10, program}, // the benchmark
		{12, 11, program}, // its server
		{5, 12, program},  // that server's child
		{20, 1, program},  // a server that the benchmark did not start
		{42, 10, program},
	} {
		all = append(all, procfs.ProcStat{PID: p.pid, PPID: p.parent, Flags: uint(p.flags), UTime: 40, STime: 30, CUTime: 20, CSTime: 10})
	}
	if got := sumOtherCPU(all, []int{11, 20}); got != 3*time.Second {
		t.Errorf("got %v, want one second each for the processes 1, 10 and 42", got)
	}
}

func TestFindLocalNodes(t *testing.T) {
	all := []procfs.ProcStat{{PID: 1, Comm: "init"}, {PID: 2, Comm: "new"}, {PID: 3, Comm: "starling-0.7"}, {PID: 4, Comm: "newer"}}
	if got := findLocalNodes(all, "new"); !slices.Equal(got, []int{2, 3}) {
		t.Errorf("got %v", got)
	}
}

func TestWatchNoise(t *testing.T) {
	const s = time.Second
	for name, tt := range map[string]struct {
		length, busyFrom, busyUntil time.Duration
		want                        string
	}{
		"quiet":                        {length: 62 * s},
		"below the threshold":          {length: 62 * s, busyUntil: s / 2},
		"a few ticks in a short run":   {length: s / 10, busyUntil: s / 20},
		"a busy short run":             {length: 2 * s, busyUntil: 2 * s, want: "1.00 cores during 2.0 of 2.0 seconds"},
		"one busy period of many":      {length: 602 * s, busyFrom: 20 * s, busyUntil: 22 * s, want: "0.40 cores during 5.0 of 602.0 seconds"},
		"busy only in the last period": {length: 62 * s, busyFrom: 61 * s, busyUntil: 62 * s, want: "0.50 cores during 2.0 of 62.0 seconds"},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			stop := watchNoise(func() time.Duration { return time.Hour + min(max(time.Since(began), tt.busyFrom), tt.busyUntil) })
			time.Sleep(tt.length)
			if got := stop(); strings.HasPrefix(got, "NOISY") != (tt.want != "") || !strings.Contains(got, tt.want) {
				t.Errorf("%s: got %q, want %q", name, got, tt.want)
			}
		})
	}
}
