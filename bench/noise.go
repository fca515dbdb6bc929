package bench

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/procfs"
)

const (
	// noiseThreshold is the share of a core that other processes may use without making results unreliable.
	noiseThreshold = 0.1
	// noisePeriod is short enough that the quiet parts of a long benchmark do not hide a disturbed measurement.
	noisePeriod = 5 * time.Second
)

// WatchNoise starts to measure the CPU time of the processes that do not belong to a benchmark. This process,
// the given ones and all their descendants belong to it. The caller must call stop once. It returns a warning
// that begins with NOISY, or "" if the machine was quiet or has no /proc.
func WatchNoise(pids ...int) (stop func() (warning string)) {
	own := append([]int{os.Getpid()}, pids...)
	return watchNoise(func() time.Duration { return sumOtherCPU(listProcesses(), own) })
}

// watchNoise implements [WatchNoise], given a function that returns the other processes' CPU time so far.
func watchNoise(readCPU func() time.Duration) (stop func() string) {
	stopped, result := make(chan struct{}), make(chan string)
	began, before := time.Now(), readCPU()
	go func() {
		var n noise
		for isLast := false; !isLast; {
			select {
			case <-time.After(noisePeriod):
			case <-stopped:
				isLast = true
			}
			now, used := time.Now(), readCPU()
			n.addPeriod(used-before, now.Sub(began))
			began, before = now, used
		}
		result <- n.formatWarning()
	}()
	return func() string {
		close(stopped)
		return <-result
	}
}

// noise summarizes the periods of a benchmark.
type noise struct {
	total, noisy time.Duration // length of all periods, and of those above noiseThreshold
	peakCores    float64
}

func (n *noise) addPeriod(used, length time.Duration) {
	// The kernel counts CPU time in ticks of 10 ms, so a single tick would make a very short period noisy.
	cores := used.Seconds() / max(length, time.Second).Seconds()
	n.total += length
	if cores > noiseThreshold {
		n.noisy, n.peakCores = n.noisy+length, max(n.peakCores, cores)
	}
}

func (n *noise) formatWarning() string {
	if n.peakCores == 0 {
		return ""
	}
	return fmt.Sprintf("NOISY: other processes used up to %.2f cores during %.1f of %.1f seconds, so these results are unreliable. "+
		"Repeat the run on a quiet machine.", n.peakCores, n.noisy.Seconds(), n.total.Seconds())
}

// FindLocalNodes returns the processes that may be nodes of a cluster that the benchmark did not start. These
// are the processes that are named starling, or like this process.
func FindLocalNodes() []int {
	self, _ := readProcess(os.Getpid(), procfs.Proc.Stat) // without /proc, no process is listed either
	return findLocalNodes(listProcesses(), self.Comm)
}

func findLocalNodes(all []procfs.ProcStat, ownName string) (pids []int) {
	for _, stat := range all {
		if stat.Comm == ownName || strings.HasPrefix(stat.Comm, Starling) {
			pids = append(pids, stat.PID)
		}
	}
	return pids
}

// sumOtherCPU returns the CPU time of all processes, except for the given ones and their descendants.
// It also leaves out the kernel's threads, because they mostly write and sync files for the system under test.
func sumOtherCPU(all []procfs.ProcStat, except []int) (sum time.Duration) {
	const kernelThreadFlag = 0x200000 // PF_KTHREAD
	used, children := map[int]time.Duration{}, map[int][]int{}
	for _, stat := range all {
		if stat.Flags&kernelThreadFlag == 0 {
			own, exited := splitCPU(stat)
			used[stat.PID], children[stat.PPID] = own+exited, append(children[stat.PPID], stat.PID)
		}
	}
	for pending := slices.Clone(except); len(pending) > 0; pending = pending[1:] {
		pid := pending[0]
		pending = append(pending, children[pid]...)
		delete(children, pid)
		delete(used, pid)
	}
	for _, d := range used {
		sum += d
	}
	return sum
}
