package bench

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
)

// Costs holds the operating system's counters for all server processes together, without their children.
type Costs struct {
	Calls    float64 `json:"system_calls"` // read and write system calls only
	Switches float64 `json:"context_switches"`
	Written  float64 `json:"bytes_written"` // bytes written to sockets and files
	ToDisk   float64 `json:"bytes_to_disk"`
	Faults   float64 `json:"page_faults"`
}

func (c Costs) since(before Costs) Costs {
	return Costs{
		c.Calls - before.Calls, c.Switches - before.Switches, c.Written - before.Written, c.ToDisk - before.ToDisk, c.Faults - before.Faults,
	}
}

// perRequest divides the costs by a number of requests.
func (c Costs) each(requests float64) Costs {
	return Costs{c.Calls / requests, c.Switches / requests, c.Written / requests, c.ToDisk / requests, c.Faults / requests}
}

// readCosts returns the counters of the processes since they started, or an error if the kernel does not
// provide them.
func costsOf(pids []int) (Costs, error) {
	var reads, writes, written, toDisk, switches, forced, faults int64
	for _, pid := range pids {
		io, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
		stat, errStat := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err := errors.Join(err, errStat); err != nil {
			return Costs{}, err
		}
		err = readFields(io, map[string]*int64{"syscr": &reads, "syscw": &writes, "wchar": &written, "write_bytes": &toDisk})
		if err != nil {
			return Costs{}, err
		}
		fields, err := statFields(stat)
		if err != nil {
			return Costs{}, err
		}
		minor, err := strconv.ParseInt(string(fields[7]), 10, 64)
		if err != nil {
			return Costs{}, err
		}
		faults += minor
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
		for _, name := range threads {
			status, _ := os.ReadFile(name) // the thread may have just exited
			_ = readFields(status, map[string]*int64{"voluntary_ctxt_switches": &switches, "nonvoluntary_ctxt_switches": &forced})
		}
	}
	return Costs{float64(reads + writes), float64(switches + forced), float64(written), float64(toDisk), float64(faults)}, nil
}

// readFields parses lines such as "RssAnon: 1234 kB", and adds each number to the variable that fields has
// for its name. It fails if a field is missing.
func readFields(b []byte, fields map[string]*int64) error {
	found := 0
	for line := range bytes.Lines(b) {
		name, value, _ := bytes.Cut(line, []byte(":"))
		into := fields[string(name)]
		if into == nil {
			continue
		}
		n, err := strconv.ParseInt(string(bytes.TrimSpace(bytes.TrimSuffix(bytes.TrimSpace(value), []byte("kB")))), 10, 64)
		if err != nil {
			return fmt.Errorf("/proc/PID: %w", err)
		}
		*into += n
		found++
	}
	if found != len(fields) {
		return fmt.Errorf("/proc/PID has %d of the %d fields that are needed", found, len(fields))
	}
	return nil
}
