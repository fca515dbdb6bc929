package servecmd

import (
	"os"
	"regexp"
	"runtime"
	"strconv"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Heap memory must stay marked for huge pages after the Go runtime has freed it.
func TestHeapUsesHugePages(t *testing.T) {
	enableHugePages(64 << 20)
	smaps, err := os.ReadFile("/proc/self/smaps")
	if err != nil {
		t.Skip(err)
	}
	if !regexp.MustCompile(`VmFlags:.* hg\b`).Match(smaps) {
		t.Error("no memory mapping is marked for huge pages")
	}
}

// GOMAXPROCS must keep following the process's CPU limit, which the Go runtime does only while the program
// has not set it. The test changes the affinity mask instead of the CPU quota, because that needs no
// privileges.
func TestThreadsFollowTheCPULimit(t *testing.T) {
	var all, one unix.CPUSet
	if err := unix.SchedGetaffinity(0, &all); err != nil || all.Count() < 2 {
		t.Skip("the test needs two processors", err)
	}
	for cpu := 0; one.Count() == 0; cpu++ {
		if all.IsSet(cpu) {
			one.Set(cpu)
		}
	}
	defer runtime.SetDefaultGOMAXPROCS()
	defer setAffinity(t, &all)

	beginCompaction := manageThreads(func(string) string { return "" })
	usual := runtime.GOMAXPROCS(0)
	beginCompaction()()
	if after := runtime.GOMAXPROCS(0); after != usual {
		t.Errorf("%d threads before a compaction, %d after it", usual, after)
	}
	for abort := time.After(30 * time.Second); runtime.GOMAXPROCS(0) != 1; {
		setAffinity(t, &one)
		select {
		case <-time.After(50 * time.Millisecond):
		case <-abort:
			t.Fatalf("still %d threads on one processor", runtime.GOMAXPROCS(0))
		}
	}
}

// setAffinity sets the affinity mask of every thread of this process.
func setAffinity(t *testing.T, cpus *unix.CPUSet) {
	t.Helper()
	tasks, err := os.ReadDir("/proc/self/task")
	if err != nil {
		t.Fatal(err)
	}
	for _, task := range tasks {
		id, _ := strconv.Atoi(task.Name())
		_ = unix.SchedSetaffinity(id, cpus) // the thread may have exited
	}
}
