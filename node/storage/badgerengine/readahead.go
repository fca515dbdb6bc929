package badgerengine

import (
	"maps"
	"sync"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4/table"

	"github.com/starling-kv/starling/internal/base/hostmemory"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
)

// readAhead turns the kernel's read-ahead on or off for badger's memory-mapped tables. A short scan needs one
// block, but with read-ahead each page fault reads hundreds of kilobytes. If all tables fit into the page
// cache, this helps, because it warms the cache quickly. If they do not, it only evicts useful blocks. So a
// large store turns read-ahead off, except for the tables that a compaction is reading. Its ascending scans
// do not use the maps; see tablescan.go.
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
	return hostmemory.Lower(hostmemory.Read()) / 2 // if both are unknown, 0 turns read-ahead off to be safe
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
