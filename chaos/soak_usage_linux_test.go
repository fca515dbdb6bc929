//go:build e2e

package chaos

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/node/storage/datadir"
)

type resource int

const (
	heapMB resource = iota // after a garbage collection
	anonymousMB
	goroutineCount
	openFiles
	diskFiles
	diskMB
	storedRecords // including tombstones
	cpuMicros     // measured as a total, and recorded per successful request of all workloads
)

// resources gives wider limits to the resources that follow the compactions or the machine's load.
var resources = [...]struct {
	unit  string
	limit growthLimit
}{
	heapMB:         {"MB heap", heapLimit},
	anonymousMB:    {"MB RSS", growthLimit{share: 0.15, amount: 8}},
	goroutineCount: {"goroutines", goroutineLimit},
	openFiles:      {"fds", openFileLimit},
	diskFiles:      {"files", growthLimit{share: 0.2, amount: 4}},
	diskMB:         {"MB disk", growthLimit{share: 0.25, amount: 16}},
	storedRecords:  {"records", growthLimit{share: 0.1}},
	cpuMicros:      {"µs/request", growthLimit{share: 0.2, amount: 5}},
}

type usageSample map[resource]float64

// usageSubject is a process, a group of processes or a directory.
type usageSubject struct {
	name    string
	measure func(usageSample) error
	samples *progressCounter
	series  [len(resources)][]float64

	lastCPU, lastRequests float64
}

// usageLog records the resource usage at the end of each round.
type usageLog struct {
	soak     *soak
	subjects []*usageSubject
}

func newUsageLog(s *soak) *usageLog {
	l := &usageLog{soak: s}
	add := func(name string, measure func(usageSample) error) {
		l.subjects = append(l.subjects, &usageSubject{name: name, measure: measure, samples: s.newProgress("samples")})
	}
	for _, site := range []*soakSite{s.east, s.west} {
		add(site.nodes[0].Name, func(u usageSample) error { return u.addNode(site, site.nodes[0]) })
		add("rest of "+site.name, func(u usageSample) error { return u.addNodes(site, site.nodes[1:]) })
	}
	add("follower", func(u usageSample) error { return u.addProcess(s.steady.PID()) })
	add("repository", func(u usageSample) error { return u.addDirectory(s.folding.repository) })
	return l
}

// takeSample measures all subjects, and returns the results as one line.
func (l *usageLog) takeSample() string {
	parts := make([]string, len(l.subjects))
	var measuring sync.WaitGroup // a busy node takes seconds, which would delay the next fault
	for i, subject := range l.subjects {
		measuring.Go(func() { parts[i] = subject.name + ": " + subject.takeSample(&l.soak.requests) })
	}
	measuring.Wait()
	return strings.Join(parts, " | ")
}

func (s *usageSubject) takeSample(counter *atomic.Int64) string {
	u := make(usageSample)
	if err := s.measure(u); err != nil {
		return strconv.Quote(err.Error())
	}
	s.samples.Add(1)
	if total, ok := u[cpuMicros]; ok {
		requests := float64(counter.Load())
		u[cpuMicros] = (total - s.lastCPU) / max(1, requests-s.lastRequests)
		s.lastCPU, s.lastRequests = total, requests
	}
	parts := make([]string, 0, len(u))
	for _, r := range slices.Sorted(maps.Keys(u)) {
		s.series[r] = append(s.series[r], u[r])
		parts = append(parts, fmt.Sprintf("%.0f %s", u[r], resources[r].unit))
	}
	return strings.Join(parts, ", ")
}

func (l *usageLog) reportTrends() {
	level, all := 0, 0
	for _, subject := range l.subjects {
		var parts []string
		for r, series := range subject.series {
			if len(series) < 2 {
				continue
			}
			change, isLevel := resources[r].limit.checkSeries(series)
			text := fmt.Sprintf("%.0f to %.0f %s", change.early, change.late, resources[r].unit)
			if parts, all = append(parts, text), all+1; isLevel {
				level++
			} else if len(series) >= minTrendSamples {
				l.soak.addMissf("%s keeps growing, from %s", subject.name, text)
			}
		}
		l.soak.t.Logf("figure: %s, from the second third to the last: %s", subject.name, strings.Join(parts, ", "))
	}
	l.soak.t.Logf("figure: %d of %d measurements level off; growth counts as a miss from %d rounds", level, all, minTrendSamples)
}

// addNodes measures the nodes concurrently, because each takes seconds.
func (u usageSample) addNodes(site *soakSite, nodes []*clustertest.Node) error {
	var measuring errgroup.Group
	samples := make([]usageSample, len(nodes))
	for i, n := range nodes {
		samples[i] = make(usageSample)
		measuring.Go(func() error { return samples[i].addNode(site, n) })
	}
	err := measuring.Wait()
	for _, sample := range samples {
		for r, value := range sample {
			u[r] += value
		}
	}
	return err
}

// Badger keeps 28 MB of buffers for about three seconds after each flush. A node's heap is the lowest of several readings that span more
// than that. A leak raises all of them.
const heapReadings, heapReadingInterval = 3, 2 * time.Second

func (u usageSample) addNode(site *soakSite, n *clustertest.Node) (failures error) {
	ctx, cancel := context.WithTimeout(site.T.Context(), heapReadings*15*time.Second)
	defer cancel()
	fetch := func(path string) (text []byte) {
		body, err := site.openURL(ctx, n.Admin+path, site.adminToken)
		if err == nil {
			defer body.Close()
			text, err = io.ReadAll(body)
		}
		failures = cmp.Or(failures, err)
		return text
	}
	files, heaps := map[string][]byte{"goroutines": fetch("/debug/pprof/goroutine?debug=1")}, make([]float64, heapReadings)
	for i := range heaps {
		if i > 0 {
			pause(site.T, heapReadingInterval)
		}
		fetch("/debug/pprof/heap?gc=1") // pooled buffers survive one garbage collection
		files["heap"], files["metrics"] = fetch("/debug/pprof/heap?gc=1"), fetch("/metrics")
		reading := make(usageSample)
		failures = cmp.Or(failures, reading.addField(heapMB, files["metrics"], "go_gc_heap_live_bytes ", 1e-6))
		heaps[i] = reading[heapMB]
	}
	u[heapMB] += slices.Min(heaps)
	count := countGoroutines(string(files["goroutines"]))
	if u[goroutineCount] += float64(count); count == 0 {
		failures = cmp.Or(failures, errors.New("the goroutine profile is empty"))
	}
	u[storedRecords] += float64(bytes.Count(fetch(fmt.Sprint("/v1/replica?brief=true&partition=0-", soakPartitions-1)), []byte("\n")))
	u[cpuMicros] += float64(site.soak.exitedCPU[n].Microseconds())
	for kind, content := range files { // these files show the cause of a leak without another run
		name := fmt.Sprintf("%s-%04.0fs.%s", n.Name, time.Since(site.soak.began).Seconds(), kind)
		failures = cmp.Or(failures, os.WriteFile(filepath.Join(site.T.ArtifactDir(), name), content, 0o600))
	}
	return cmp.Or(failures, u.addProcess(n.PID()), u.addDirectory(n.DataDir()))
}

// addField adds the number from the line of text that begins with label.
func (u usageSample) addField(r resource, text []byte, label string, scale float64) error {
	var value float64
	_, rest, _ := bytes.Cut(text, []byte("\n"+label))
	if _, err := fmt.Fscan(bytes.NewReader(rest), &value); err != nil {
		return fmt.Errorf("read %q: %w", label, err)
	}
	u[r] += value * scale
	return nil
}

func (u usageSample) addProcess(pid int) error {
	status, statusErr := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	descriptors, listErr := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	cpu, cpuErr := bench.CPUOf([]int{pid})
	u[openFiles] += float64(len(descriptors))
	u[cpuMicros] += float64(cpu.Microseconds())
	return cmp.Or(statusErr, listErr, cpuErr, u.addField(anonymousMB, status, "RssAnon:", 1024/1e6))
}

func (u usageSample) addDirectory(dir string) error {
	u[diskMB] += float64(datadir.DiskUsed(dir)) / 1e6
	return filepath.WalkDir(dir, func(_ string, entry os.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			u[diskFiles]++
		}
		return err
	})
}
