package badgerengine

import (
	"bytes"
	"maps"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/dgraph-io/badger/v4/table"
	"github.com/dgraph-io/ristretto/v2/z"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
)

// readAhead turns the kernel's read-ahead on or off for badger's memory-mapped tables. A short scan needs one
// block, but with read-ahead each page fault reads hundreds of kilobytes. If all tables fit into the page
// cache, this helps, because it warms the cache quickly. If they do not, it only evicts useful blocks. So a
// large store turns read-ahead off, except for the tables that a compaction is reading. Long scans do their
// own prefetching; see [scanPrefetcher].
type readAhead struct {
	dir        string
	largeBytes uint64      // size of all tables above which the store counts as large
	isOff      atomic.Bool // read-ahead is off, because the tables have exceeded largeBytes since startup

	mu      sync.Mutex
	settled map[uint64]bool // ids of the tables for which read-ahead has already been turned on or off
}

// estimatePageCache returns how many bytes of tables the page cache can probably hold: half of the memory of the
// process's cgroup, or of the machine.
func estimatePageCache() uint64 {
	memory, _ := memlimit.FromSystem() // on error this is 0, which turns read-ahead off to be safe
	if limit, err := memlimit.FromCgroup(); err == nil {
		memory = min(memory, limit)
	}
	return memory / 2
}

// turnOffInNew disables the kernel's read-ahead for the table files that it has not handled yet. It does
// nothing until the total size of the tables has outgrown the page cache (r.largeBytes).
func (r *readAhead) turnOffInNew(all []tableInfo, size uint64) {
	if size <= r.largeBytes && !r.isOff.Load() {
		return
	}
	r.isOff.Store(true)
	r.mu.Lock()
	defer r.mu.Unlock()
	settled, fresh := make(map[uint64]bool, len(all)), make(map[uint64]bool)
	for _, t := range all {
		if settled[t.id] = true; !r.settled[t.id] {
			fresh[t.id] = true
		}
	}
	r.settled = settled
	r.setInTables(fresh, false)
}

// turnOnIn enables the kernel's read-ahead for the tables that a compaction is about to read. Call the
// returned function when the compaction ends, so that turnOffInNew can disable it again for tables that still
// exist.
func (r *readAhead) turnOnIn(inputs []tableInfo) (ended func()) {
	if !r.isOff.Load() {
		return func() {}
	}
	ids := make(map[uint64]bool, len(inputs))
	for _, t := range inputs {
		ids[t.id] = true
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.Copy(r.settled, ids)
	r.setInTables(ids, true)
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		maps.DeleteFunc(r.settled, func(id uint64, _ bool) bool { return ids[id] })
	}
}

func (r *readAhead) setInTables(ids map[uint64]bool, on bool) {
	if len(ids) == 0 {
		return
	}
	fileio.SetReadAhead(r.dir, on, func(name string) bool {
		id, isTable := table.ParseFileID(name)
		return isTable && ids[id]
	})
}

const (
	// diskWaitTime is the duration above which one step of a scan has probably waited for the disk. A step in
	// memory takes about a microsecond.
	diskWaitTime = 40 * time.Microsecond
	// A scan's first prefetch covers minPrefetchBytes of each table, and each later one twice as much, up to
	// maxPrefetchBytes. A scan that stops early then wastes at most about as much as it has read.
	minPrefetchBytes, maxPrefetchBytes = 128 << 10, 2 << 20
)

// scanPrefetcher decides when an ascending scan should ask the kernel for the blocks ahead of it. Without
// that, the scan would wait for the disk once per block. The zero value suits a new scan.
type scanPrefetcher struct {
	// faults is the process's count of major page faults when the scan was last slow. It is stored plus one,
	// so that 0 means that the scan has not been slow yet.
	faults int64
	window int // how many bytes were last prefetched from each table
}

// observeSlowStep is called when a scan was slow to reach its next key. It returns how many bytes of each
// table to prefetch. majorFaults is the process's count of page faults that had to read the disk. If the
// count has not grown, the disk was not the cause, and the result is 0.
func (p *scanPrefetcher) observeSlowStep(majorFaults int64) (window int) {
	previous := p.faults
	if p.faults = majorFaults + 1; previous == 0 || previous == p.faults {
		return 0
	}
	p.window = min(max(2*p.window, minPrefetchBytes), maxPrefetchBytes)
	return p.window
}

// prefetchRange asks the kernel to load the start of a key range into the page cache, ahead of a scan. It
// loads up to window bytes from each table that may contain r.From. It skips level 0, whose tables are recent
// and have few blocks in any one range. Errors are ignored, because the scan itself will report them.
func (e *badgerEngine) prefetchRange(r engine.Range, window int) {
	if window == 0 {
		return
	}
	for _, t := range e.inspector.recentTables() {
		if t.level > 0 && t.keys.overlaps(r.From, append(bytes.Clone(r.From), 0)) {
			_ = prefetchTable(table.NewFilename(t.id, e.path), r, window)
		}
	}
}

func prefetchTable(path string, r engine.Range, window int) (err error) {
	file, err := z.OpenMmapFile(path, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer file.Close(-1) //nolint:errcheck // only read from
	defer recoverFaults(&err)()
	index, intact := intactIndex(file.Data)
	if !intact {
		return engine.ErrCorrupt
	}
	blocks := parseIndex(index)
	if first, end := findBlocks(blocks, r); first < end {
		fileio.Prefetch(file.Fd, int64(blocks[first].from), int64(min(window, blocks[end-1].to-blocks[first].from)))
	}
	return nil
}
