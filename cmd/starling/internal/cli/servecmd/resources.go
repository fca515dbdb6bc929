package servecmd

import (
	"math"
	"runtime"
	"runtime/debug"
	"sync"

	"github.com/dustin/go-humanize"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/fdlimit"
	"github.com/starling-kv/starling/internal/base/hostmemory"
	"github.com/starling-kv/starling/internal/base/hugepage"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	// smallMemory is the lowest default memory limit in bytes, unless the machine or container has even less.
	smallMemory = 448 << 20
	// minHeap is the heap that a node under load needs in addition to the record cache, for memtables,
	// compaction buffers, Merkle trees and requests. With less, the garbage collector runs constantly.
	minHeap = 112 << 20
	// relaxedGCPercent replaces Go's default GOGC of 100 when a memory limit is set. Less frequent
	// collections make requests cheaper, and the limit still bounds the heap.
	relaxedGCPercent = 300
	// headroomDivisor sets the share of the heap limit that is kept from the Go runtime. Its limit is only a goal, which a burst of
	// allocations exceeds until a collection has finished and the freed pages have been returned.
	headroomDivisor = 10
	// maxHugePageHeap caps the part of the heap that uses huge pages, because the memory limit may exceed the
	// machine's memory.
	maxHugePageHeap = 1 << 30
	// unlimitedCache is the size of the record cache on a node without a memory limit.
	unlimitedCache = 224 << 20
)

// memoryBudget is the memory limit of the process and the part of it reserved for the record cache, which
// lives outside the Go heap.
type memoryBudget struct {
	limit byteSize // 0 means no limit
	cache byteSize
}

// splitMemory divides a memory limit between the heap and the record cache. The argument asked is the cache
// size that the user chose, or nil for the default.
func splitMemory(limit byteSize, asked *byteSize) memoryBudget {
	m := memoryBudget{limit, unlimitedCache}
	if limit > 0 {
		m.cache = min(limit/2, limit-min(limit, minHeap))
	}
	switch {
	case asked == nil:
	case limit == 0:
		m.cache = *asked
	default:
		m.cache = min(*asked, limit/2)
	}
	return m
}

// planMemory returns the node's memory budget. The limit comes from GOMEMLIMIT, else from --memory-limit,
// else from the memory of the host.
func (c *ServeCmd) planMemory(getenv func(string) string, host hostMemory) (memoryBudget, error) {
	if text := getenv("GOMEMLIMIT"); text != "" {
		var limit byteSize
		if text != "off" {
			if err := limit.UnmarshalText([]byte(text)); err != nil {
				return memoryBudget{}, base.Usagef("GOMEMLIMIT: %w", err)
			}
		}
		return splitMemory(limit, c.RecordCache), nil
	}
	limit := host.chooseLimit(c.DevNodes)
	if c.MemoryLimit != nil {
		limit = *c.MemoryLimit
	}
	checked := limit
	if c.MemoryLimit == nil { // a small container reduces the cache instead of preventing the start
		checked = max(limit, smallMemory)
	}
	if limit > 0 && c.RecordCache != nil && *c.RecordCache > checked/2 {
		return memoryBudget{}, base.Usagef("--record-cache is more than half of --memory-limit: lower it, or raise the limit")
	}
	return splitMemory(limit, c.RecordCache), nil
}

// hostMemory holds the bytes of memory of the machine and of the process's cgroup, or 0 if there is no such limit.
type hostMemory struct{ machine, container uint64 }

func readHostMemory() hostMemory {
	machine, container := hostmemory.Read()
	return hostMemory{machine, container}
}

func (h hostMemory) isContainerSmaller() bool {
	return h.container > 0 && (h.machine == 0 || h.container < h.machine)
}

// chooseLimit returns the default memory limit for each of the nodes that share the host. They get half of a
// container, which leaves the rest to the page cache. They get only a quarter of a machine, because other programs
// may run there too.
func (h hostMemory) chooseLimit(nodes int) byteSize {
	total, share := h.machine, h.machine/4
	if h.isContainerSmaller() {
		total, share = h.container, h.container/2
	}
	if total == 0 {
		return smallMemory
	}
	return byteSize(min(max(share/uint64(max(nodes, 1)), smallMemory), total/10*9, math.MaxInt/2))
}

func (h hostMemory) findSmallerLimit() (name string, bytes uint64) {
	if h.isContainerSmaller() {
		return "container", h.container
	}
	return "machine", h.machine
}

// describeLimit returns the figures by which starling doctor checks the limit.
func (m memoryBudget) describeLimit(host hostMemory) schema.MemoryLimit {
	_, available := host.findSmallerLimit()
	return schema.MemoryLimit{Bytes: uint64(m.limit), Needed: uint64(minHeap + m.cache), Available: available}
}

// warnIfExceeded warns about a memory limit that the kernel would not let the node reach.
func (h hostMemory) warnIfExceeded(log *zap.Logger, limit byteSize) {
	host, total := h.findSmallerLimit()
	if total > 0 && uint64(limit) > total {
		log.Warn("memory-limit is more than the "+host+" has, so the kernel may kill the node: lower it",
			zap.String("limit", humanize.IBytes(uint64(limit))), zap.String(host, humanize.IBytes(total)), doctor.Memory.Field())
	}
}

// heapLimit returns the memory that the record cache leaves, or 0 if there is no limit.
func (m memoryBudget) heapLimit() byteSize { return m.limit - min(m.limit, m.cache) }

// applyToRuntime limits the Go heap to the memory that the record cache leaves, and makes garbage collection
// less frequent below that limit.
func (m memoryBudget) applyToRuntime(getenv func(string) string) {
	if m.limit == 0 {
		return
	}
	heap := m.heapLimit() - m.heapLimit()/headroomDivisor
	enableHugePages(min(heap, maxHugePageHeap))
	debug.SetMemoryLimit(int64(heap))
	if getenv("GOGC") == "" {
		debug.SetGCPercent(relaxedGCPercent)
	}
}

// enableHugePages asks the kernel to back the given amount of heap with huge pages. Requests touch memory all
// over the heap, which causes many TLB misses with small pages. The function allocates an untouched block,
// marks it for huge pages and frees it. The Go runtime fills its address space from the bottom and never
// unmaps it, so the mark applies to later allocations.
func enableHugePages(heap byteSize) {
	hugepage.Advise(make([]byte, heap))
	debug.FreeOSMemory()
}

// logResources logs the memory, threads and open files available to the node, and warns about limits that
// will cause trouble. The Go runtime has already raised the open file limit as far as the system allows.
func logResources(log *zap.Logger, m memoryBudget) {
	files, err := fdlimit.Get()
	if err != nil {
		log.Warn("cannot read the open file limit", zap.Error(err))
	}
	log.Info("resource limits", zap.String("memory", humanize.IBytes(uint64(m.limit))),
		zap.String("record_cache", humanize.IBytes(uint64(m.cache))),
		zap.Int("threads", runtime.GOMAXPROCS(0)), zap.Uint64("open_files", files))
	if m.limit > 0 && m.limit-m.cache < minHeap {
		log.Warn("the memory limit is too low, so garbage collection will use much CPU: raise the limit",
			zap.String("limit", humanize.IBytes(uint64(m.limit))), zap.String("record_cache", humanize.IBytes(uint64(m.cache))),
			zap.String("needed", humanize.IBytes(uint64(minHeap+m.cache))), doctor.Memory.Field())
	}
	readHostMemory().warnIfExceeded(log, m.limit)
	if files < node.MinOpenFiles {
		log.Warn("the open file limit is low, which restricts client connections and the size of the store: "+
			"raise it with ulimit -n or systemd's LimitNOFILE", zap.Uint64("open_files", files), doctor.OpenFiles.Field())
	}
}

// manageThreads sets GOMAXPROCS to one thread per processor, and returns a function that doubles it for the
// duration of a compaction or a flush. It returns nil if the user has set GOMAXPROCS.
//
// Compaction goroutines compute for long stretches. The kernel preempts a thread within a fraction of a
// millisecond, but Go preempts a goroutine only after ten milliseconds, so spare threads keep requests
// moving. Outside compactions, spare threads would be woken for every message and make writes more expensive.
func manageThreads(getenv func(string) string) (compacting func() (ended func())) {
	if getenv("GOMAXPROCS") != "" {
		return nil
	}
	setThreads(false)
	var mu sync.Mutex
	open := 0
	count := func(by int) {
		mu.Lock()
		defer mu.Unlock()
		before := open > 0
		open += by
		if now := open > 0; now != before {
			setThreads(now)
		}
	}
	return func() func() {
		count(1)
		return func() { count(-1) }
	}
}

// setThreads sets GOMAXPROCS for a compaction or for normal operation. It restores the runtime's default
// whenever that is the right number, because only the default follows changes of a container's CPU limit.
func setThreads(compacting bool) {
	runtime.SetDefaultGOMAXPROCS()
	proposed := runtime.GOMAXPROCS(0)
	want, duringCompaction := threadCounts(proposed, runtime.NumCPU())
	if compacting {
		want = duringCompaction
	}
	if want != proposed {
		runtime.GOMAXPROCS(want)
	}
}

// threadCounts returns GOMAXPROCS for normal operation and for compactions, given Go's default and the number
// of processors. Under a CPU quota it keeps Go's default, because more threads would exhaust the quota early
// in each accounting period and stall the process. Without a quota it returns at least two, because flushing
// to disk occupies one thread.
func threadCounts(proposed, processors int) (usual, compacting int) {
	if proposed < processors {
		return proposed, proposed
	}
	return max(proposed, 2), 2 * proposed
}
