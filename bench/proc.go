package bench

import (
	"errors"
	"os"
	"slices"
	"time"

	"github.com/prometheus/procfs"
)

// tick is the time unit of /proc/PID/stat, which is the same on every Linux system.
const tick = 10 * time.Millisecond

// readProcess calls a method of [procfs.Proc] for the process with the given ID.
func readProcess[T any](pid int, read func(procfs.Proc) (T, error)) (none T, err error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return none, err
	}
	return read(p)
}

// cpuOf returns the user and system CPU time of a process, and that of its children that have exited.
func cpuOf(pid int) (own, exited time.Duration, err error) {
	stat, err := readProcess(pid, procfs.Proc.Stat)
	own, exited = splitCPU(stat)
	return own, exited, err
}

func splitCPU(stat procfs.ProcStat) (own, exited time.Duration) {
	return time.Duration(stat.UTime+stat.STime) * tick, time.Duration(stat.CUTime+stat.CSTime) * tick
}

// CPUOf returns the total CPU time of the processes and their children. Children count because Redis rewrites
// its data files in a child process.
func CPUOf(pids []int) (sum time.Duration, err error) {
	for _, pid := range pids {
		own, exited, errOf := cpuOf(pid)
		sum, err = sum+own+exited, errors.Join(err, errOf)
	}
	for _, stat := range listProcesses() {
		if slices.Contains(pids, stat.PPID) {
			own, exited := splitCPU(stat)
			sum += own + exited
		}
	}
	return sum, err
}

// listProcesses returns the status of each process. It skips processes that exit meanwhile, and returns nil on a
// system without /proc.
func listProcesses() (all []procfs.ProcStat) {
	processes, _ := procfs.AllProcs() // nil after an error
	for _, p := range processes {
		if stat, err := p.Stat(); err == nil {
			all = append(all, stat)
		}
	}
	return all
}

// cpuMeter measures the CPU time of the servers and of this process.
type cpuMeter struct {
	pids  []int
	spent cpuTimes
	costs Costs
	ok    bool // whether all CPU times could be read; unaffected by errors in reading the system call and I/O counters
}

type cpuTimes struct{ servers, self, others time.Duration }

func (m *cpuMeter) start(pids []int) {
	m.pids = pids
	now, err := m.readTimes()
	m.spent, m.ok = now, err == nil
	m.costs, _ = readCosts(pids) // the system call and I/O counters stay 0 if the kernel does not provide them
}

func (m *cpuMeter) stop() {
	now, err := m.readTimes()
	m.spent = cpuTimes{now.servers - m.spent.servers, now.self - m.spent.self, now.others - m.spent.others}
	m.ok = m.ok && err == nil
	costs, _ := readCosts(m.pids)
	m.costs = costs.subtract(m.costs)
}

func (m *cpuMeter) readTimes() (now cpuTimes, err error) {
	if len(m.pids) == 0 {
		return now, errors.New("the server processes are unknown")
	}
	if now.self, _, err = cpuOf(os.Getpid()); err != nil {
		return now, err
	}
	now.others = sumOtherCPU(listProcesses(), append([]int{os.Getpid()}, m.pids...))
	now.servers, err = CPUOf(m.pids)
	return now, err
}

// Costs holds the operating system's counters for all server processes together, without their children.
type Costs struct {
	Calls    float64 `json:"system_calls"` // number of read and write system calls; others are not counted
	Switches float64 `json:"context_switches"`
	Written  float64 `json:"bytes_written"` // bytes written to sockets and files
	ToDisk   float64 `json:"bytes_to_disk"`
	Faults   float64 `json:"page_faults"`
}

func (c Costs) subtract(before Costs) Costs {
	return Costs{
		c.Calls - before.Calls, c.Switches - before.Switches, c.Written - before.Written, c.ToDisk - before.ToDisk, c.Faults - before.Faults,
	}
}

// perRequest divides the costs by a number of requests.
func (c Costs) perRequest(requests float64) Costs {
	return Costs{c.Calls / requests, c.Switches / requests, c.Written / requests, c.ToDisk / requests, c.Faults / requests}
}

// readCosts returns the counters of the processes since they started, or an error if the kernel does not
// provide them.
func readCosts(pids []int) (c Costs, err error) {
	for _, pid := range pids {
		io, err := readProcess(pid, procfs.Proc.IO)
		stat, errStat := readProcess(pid, procfs.Proc.Stat)
		if err := errors.Join(err, errStat); err != nil {
			return Costs{}, err
		}
		c.Calls += float64(io.SyscR + io.SyscW)
		c.Written += float64(io.WChar)
		c.ToDisk += float64(io.WriteBytes)
		c.Faults += float64(stat.MinFlt)
		threads, _ := procfs.AllThreads(pid) // ignore errors, because the process or a thread may have just exited
		for _, thread := range threads {
			status, _ := thread.NewStatus()
			c.Switches += float64(status.TotalCtxtSwitches())
		}
	}
	return c, nil
}

// Resident is the resident memory of a process, in bytes.
type Resident struct {
	Anon int64 `json:"anonymous"` // anonymous memory, such as the heap
	File int64 `json:"file"`      // file-backed pages, which the kernel can reclaim
	Peak int64 `json:"peak"`      // highest total resident memory of the process so far
}

// ResidentOf reads the resident memory of a process from /proc/PID/status.
func ResidentOf(pid int) (Resident, error) {
	status, err := readProcess(pid, procfs.Proc.NewStatus)
	if err == nil && status.VmHWM == 0 {
		err = errors.New("the process has exited, or the kernel does not report its memory")
	}
	return Resident{Anon: int64(status.RssAnon), File: int64(status.RssFile), Peak: int64(status.VmHWM)}, err
}

// Slope returns the resident memory per additional key, in bytes, from a least-squares fit of memory against
// key count. It returns 0 for fewer than two distinct key counts.
func Slope(keys, resident []float64) float64 {
	n := float64(len(keys))
	var x, y, xx, xy float64
	for i, k := range keys {
		x, y, xx, xy = x+k, y+resident[i], xx+k*k, xy+k*resident[i]
	}
	if d := n*xx - x*x; d != 0 {
		return (n*xy - x*y) / d
	}
	return 0
}
