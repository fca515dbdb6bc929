package servecmd

import (
	"runtime"
	"runtime/debug"
	"sync"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/dustin/go-humanize"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/internal/fdlimit"
	"github.com/starling-kv/starling/internal/hugepage"
	"github.com/starling-kv/starling/node"
)

const (
	// defaultMemory is the limit of a node that is told none, in bytes. In a
	// container that has less it is nine tenths of that.
	defaultMemory = 448 << 20
	// minHeap is what a node under load needs beside the record cache: the tables
	// in memory, buffers of compactions, trees, requests. With less the garbage
	// collector never rests.
	minHeap = 112 << 20
	// relaxedGCPercent is by how many percent the heap grows between two collections while the limit leaves
	// room, in place of 100: a request that makes garbage costs less the seldomer it is collected.
	relaxedGCPercent = 300
	// maxHugePageHeap bounds what of the heap is in large pages: a limit may be higher than all memory.
	maxHugePageHeap = 1 << 30
	// unlimitedCache is the record cache of a node without a memory limit.
	unlimitedCache = 224 << 20
)

// memoryBudget is what the process aims at, and what of that is for copies of records,
// which are not on the heap.
type memoryBudget struct {
	limit byteSize // 0: none
	cache byteSize
}

// splitMemory returns how a limit is used where a cache of its own size was asked for,
// or, if asked is nil, where none was.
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

// planMemory finds the limit: that of the Go runtime, else the flag, else what is
// usual, or less in a small container.
func (c *ServeCmd) planMemory(getenv func(string) string, container func() (uint64, error)) (memoryBudget, error) {
	if text := getenv("GOMEMLIMIT"); text != "" {
		var limit byteSize
		if text != "off" {
			if err := limit.UnmarshalText([]byte(text)); err != nil {
				return memoryBudget{}, base.Usagef("GOMEMLIMIT: %w", err)
			}
		}
		return splitMemory(limit, c.RecordCache), nil
	}
	limit := byteSize(defaultMemory)
	if c.MemoryLimit != nil {
		limit = *c.MemoryLimit
	}
	if limit > 0 && c.RecordCache != nil && *c.RecordCache > limit/2 {
		return memoryBudget{}, base.Usagef("--record-cache is more than half of --memory-limit: lower it, or raise the limit")
	}
	if has, err := container(); err == nil && c.MemoryLimit == nil {
		limit = min(limit, byteSize(has/10*9))
	}
	return splitMemory(limit, c.RecordCache), nil
}

// containerMemory returns the memory limit of the control group, an error if it
// has none.
func containerMemory() (uint64, error) { return memlimit.FromCgroup() }

// applyToRuntime has the garbage collector keep the heap within what the cache leaves, and rest while there is
// room.
func (m memoryBudget) applyToRuntime(getenv func(string) string) {
	if m.limit == 0 {
		return
	}
	heap := m.limit - m.cache
	enableHugePages(min(heap, maxHugePageHeap))
	debug.SetMemoryLimit(int64(heap))
	if getenv("GOGC") == "" {
		debug.SetGCPercent(relaxedGCPercent)
	}
}

// enableHugePages has the heap in large pages, up to so many bytes: requests look at places all over it, and
// with small pages each look begins with a search for its page. The Go runtime fills addresses from the
// lowest on and never gives them back, so that the advice on this memory, which nothing has touched, is
// for whatever takes its place.
func enableHugePages(heap byteSize) {
	hugepage.Await(make([]byte, heap))
	debug.FreeOSMemory()
}

// logResources says what the node may use, and warns where that is too little. Go has raised the
// number of open files as far as the system lets it.
func logResources(log *zap.Logger, m memoryBudget) {
	files, err := fdlimit.Get()
	if err != nil {
		log.Warn("the limit of open files is not known", zap.Error(err))
	}
	log.Info("what the node may use", zap.String("memory", humanize.IBytes(uint64(m.limit))),
		zap.String("record_cache", humanize.IBytes(uint64(m.cache))),
		zap.Int("threads", runtime.GOMAXPROCS(0)), zap.Uint64("open_files", files))
	if m.limit > 0 && m.limit-m.cache < minHeap {
		log.Warn("memory is short: the garbage collector will take much of the processors; allow more",
			zap.String("limit", humanize.IBytes(uint64(m.limit))), zap.String("record_cache", humanize.IBytes(uint64(m.cache))),
			zap.String("needed", humanize.IBytes(uint64(minHeap+m.cache))), doctor.Memory.Field())
	}
	if has, err := memlimit.FromSystem(); err == nil && uint64(m.limit) > has {
		log.Warn("memory-limit is more than the machine has: the kernel will end the node; lower it",
			zap.String("limit", humanize.IBytes(uint64(m.limit))), zap.String("machine", humanize.IBytes(has)), doctor.Memory.Field())
	}
	if files < node.LeastFiles {
		log.Warn("few open files are allowed: clients are refused early, and the store cannot grow large; "+
			"raise the limit (ulimit -n, LimitNOFILE of systemd)", zap.Uint64("open_files", files), doctor.OpenFiles.Field())
	}
}

// manageThreads has one thread for each processor run goroutines, and twice as many during a compaction, unless
// GOMAXPROCS says how many. The parts of a compaction compute for long: the kernel takes a processor from them within a
// fraction of a millisecond, Go only after ten. At other times the spare threads are woken for each message, and a write
// costs more.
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

// setThreads chooses the number of threads. It keeps the runtime's default whenever that is the right number, because
// the runtime follows changes of a container's CPU limit only while the program has not set GOMAXPROCS.
func setThreads(compacting bool) {
	runtime.SetDefaultGOMAXPROCS()
	proposed := runtime.GOMAXPROCS(0)
	want, limit := threadCounts(proposed, runtime.NumCPU())
	if compacting {
		want = limit
	}
	if want != proposed {
		runtime.GOMAXPROCS(want)
	}
}

// threadCounts returns how many there should be, by what Go proposes on a machine with so many processors. Where a quota allows
// less than all processors, more threads would use it up early in each period, and then all stand still. A flush takes
// one thread for itself, so there are two at least.
func threadCounts(proposed, processors int) (usual, compacting int) {
	if proposed < processors {
		return proposed, proposed
	}
	return max(proposed, 2), 2 * proposed
}
