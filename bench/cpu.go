package bench

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

// tick is the time unit of /proc/PID/stat, which is the same on every Linux system.
const tick = 10 * time.Millisecond

// cpuOf returns the user and system CPU time of a process, and that of its children that have exited.
func cpuOf(pid int) (own, ended time.Duration, err error) {
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, 0, err
	}
	return parseStat(b)
}

// CPUOf returns the total CPU time of the processes and their children. Children count because Redis rewrites
// its files in one.
func CPUOf(pids []int) (sum time.Duration, err error) {
	for _, pid := range pids {
		own, ended, errOf := cpuOf(pid)
		sum, err = sum+own+ended, errors.Join(err, errOf)
		for _, child := range childrenOf(pid) {
			own, ended, _ := cpuOf(child) // the child may have just exited
			sum += own + ended
		}
	}
	return sum, err
}

// childrenOf returns the children of a process, or nil if the kernel does not list them.
func childrenOf(pid int) (pids []int) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid)) // one file per thread
	for _, name := range lists {
		b, _ := os.ReadFile(name) // the thread may have just exited
		for field := range bytes.FieldsSeq(b) {
			if child, err := strconv.Atoi(string(field)); err == nil {
				pids = append(pids, child)
			}
		}
	}
	return pids
}

// parseStat reads fields 14 to 17 of /proc/PID/stat.
func parseStat(b []byte) (own, ended time.Duration, err error) {
	fields, err := statFields(b)
	if err != nil {
		return 0, 0, err
	}
	var ticks [4]time.Duration
	for i := range ticks {
		n, err := strconv.ParseInt(string(fields[11+i]), 10, 64)
		if err != nil {
			return 0, 0, fmt.Errorf("/proc/PID/stat: %w", err)
		}
		ticks[i] = time.Duration(n) * tick
	}
	return ticks[0] + ticks[1], ticks[2] + ticks[3], nil
}

// statFields returns the fields of /proc/PID/stat from the third on. The second is a name in parentheses,
// which may contain any character.
func statFields(b []byte) ([][]byte, error) {
	end := bytes.LastIndexByte(b, ')')
	fields := bytes.Fields(b[end+1:])
	if end < 0 || len(fields) < 15 {
		return nil, errors.New("/proc/PID/stat has too few fields")
	}
	return fields, nil
}

// busyCPU returns the CPU time used on the whole machine.
func busyCPU() (time.Duration, error) {
	b, err := os.ReadFile("/proc/stat")
	if err != nil {
		return 0, err
	}
	return parseBusy(b)
}

// parseBusy reads the first line of /proc/stat: user, nice, system, idle,
// iowait, irq, softirq.
func parseBusy(b []byte) (time.Duration, error) {
	line, _, _ := bytes.Cut(b, []byte("\n"))
	fields := bytes.Fields(line)
	if len(fields) < 8 || string(fields[0]) != "cpu" {
		return 0, errors.New("/proc/stat does not begin with the sum of all processors")
	}
	var sum int64
	for _, i := range []int{1, 2, 3, 6, 7} {
		n, err := strconv.ParseInt(string(fields[i]), 10, 64)
		if err != nil {
			return 0, fmt.Errorf("/proc/stat: %w", err)
		}
		sum += n
	}
	return time.Duration(sum) * tick, nil
}

// cpuMeter measures the CPU time of the servers and of this process.
type cpuMeter struct {
	pids  []int
	spent cpuTimes
	costs Costs
	ok    bool // whether all CPU times could be read; costs are optional
}

type cpuTimes struct{ servers, self, all time.Duration }

func (m *cpuMeter) begin(pids []int) {
	m.pids = pids
	now, err := m.look()
	m.spent, m.ok = now, err == nil
	m.costs, _ = costsOf(pids) // costs stay 0 if the kernel does not provide them
}

func (m *cpuMeter) finish() {
	now, err := m.look()
	m.spent = cpuTimes{now.servers - m.spent.servers, now.self - m.spent.self, now.all - m.spent.all}
	m.ok = m.ok && err == nil
	costs, _ := costsOf(m.pids)
	m.costs = costs.since(m.costs)
}

func (m *cpuMeter) look() (now cpuTimes, err error) {
	if len(m.pids) == 0 {
		return now, errors.New("no servers of our own")
	}
	if now.self, _, err = cpuOf(os.Getpid()); err != nil {
		return now, err
	}
	if now.all, err = busyCPU(); err != nil {
		return now, err
	}
	now.servers, err = CPUOf(m.pids)
	return now, err
}
