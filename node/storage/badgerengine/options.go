package badgerengine

import (
	"runtime/debug"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/watermark"
)

// Options size an engine. The zero Options are the defaults.
type Options struct {
	// MemTableSize is the size in bytes of the table in memory that is filled
	// before it goes to disk as one file, 32 MiB by default and 4 to 64 MiB.
	// A transaction takes 15% of it. A larger one means fewer, larger flushes
	// and more memory: about 1.3 times this for each of up to four tables.
	MemTableSize int64
	// Logger takes what badger has to say; nil: nobody.
	Logger *zap.Logger
	// Compacting is called when a compaction begins, and what it returns when that has ended. Nil: nothing is.
	Compacting func() (ended func())

	stored uint64 // bytes of the tables that are there
	disk   uint64 // size of the file system in bytes, 0 if unknown
}

const (
	defaultMemTable = 32 << 20
	minMemTable     = 4 << 20
	maxMemTable     = 64 << 20

	// memTables is how many full tables may wait for the disk beside the one
	// that is written to.
	memTables = 3
	// levelZero is how many flushed tables start a compaction; a read that the
	// record cache does not answer looks into each of them. At stallZero flushing
	// waits for compaction.
	levelZero = 16
	stallZero = 24
	// firstLevel is the size of the first level below them, in bytes: about theirs,
	// as a node has them. A smaller one is written anew as often, and moves down all
	// the time.
	firstLevel = 128 << 20
	// tableSize is the least size of a table that a compaction writes. It can rest
	// only between two tables, and each of up to ten parts of compactions holds a
	// buffer of twice this and more: with large ones the collector never rests.
	tableSize = 2 << 20
	// manyTables is from how many tables on a store gets larger ones, up to maxTable:
	// each is an open file.
	manyTables  = 2000
	maxTable    = 16 << 20
	compactors  = 2
	valueLog    = 1 << 20
	maxValue    = 1 << 20
	txnFraction = 15 // per cent of a memtable, badger's own

	// Also badger's own: how many levels there are below the flushed tables, and how
	// many times larger each is than the one above.
	levels      = 6
	levelGrowth = 10
)

// Reserve returns how many bytes of a disk of so many the engine may need beyond what it holds, all at once: the
// logs of the memtables, the tables that these are flushed to, and the output of compactions before their input is
// deleted. A low watermark under it lets the disk run full, which kills the process.
func (o Options) Reserve(disk uint64) uint64 {
	table := uint64(o.memTable()) * (100 + txnFraction) / 100
	logs := (memTables + 1) * table
	flushes := memTables * table
	atOnce := logs + flushes + 4*valueLog
	// One of the two compactors takes the flushed tables first, and writes them and
	// all of the first level anew. It writes no more than there is: what a small disk
	// may hold leaves as much free.
	compactions := stallZero*table + firstLevel + deepest(disk, tableFor(disk, heapLimit()))
	return atOnce + min(compactions, (disk-min(disk, atOnce))/2)
}

// compactionTrigger returns how many flushed tables start a compaction. They may take at
// most a quarter of the space available for data. Otherwise a small disk would fill up
// with overwritten records, and refuse the writes that would start their compaction.
func (o Options) compactionTrigger() int {
	if o.disk == 0 {
		return levelZero
	}
	available := o.disk - min(o.disk, watermark.Watermark(o.disk, o.Reserve(o.disk)))
	return int(min(max(available/4/uint64(o.memTable()), 2), levelZero))
}

// tableFor returns the size of tables of the first level for a store of so many
// bytes. They are larger where there would be many, and where a heap of the given
// limit has room for the buffers of a compaction into the last level: two for each
// of four parts, half of the heap at most.
func tableFor(stored uint64, heap int64) uint64 {
	size := uint64(tableSize)
	for size < maxTable && tablesOf(stored, size) > manyTables && 8*lastTable(stored, 2*size) <= uint64(heap)/2 {
		size *= 2
	}
	return size
}

// heapLimit is what the garbage collector aims at, in bytes.
func heapLimit() int64 { return debug.SetMemoryLimit(-1) }

// lastTable returns the size of tables of the last level of a store of so many bytes.
// Each level holds levelGrowth times as much as the one above it, in tables of twice
// the size (badger's levels.go, levelTargets).
func lastTable(stored, first uint64) uint64 {
	size := 2 * first
	for level := stored / levelGrowth; level > firstLevel && size < first<<(levels-1); level /= levelGrowth {
		size *= 2
	}
	return size
}

// tablesOf returns about how many tables such a store has.
func tablesOf(stored, first uint64) uint64 {
	var tables uint64
	size := lastTable(stored, first)
	for level := stored; size >= first; level, size = level/levelGrowth, size/2 {
		tables += level / size
	}
	return tables
}

// deepest returns what a compaction into the last level writes, of a database
// that fills the disk: one table of the level above, and what this overlaps there.
func deepest(disk, first uint64) uint64 { return (1 + levelGrowth) * lastTable(disk, first) / 2 }

func (o Options) memTable() int64 {
	if o.MemTableSize == 0 {
		return defaultMemTable
	}
	return min(max(o.MemTableSize, minMemTable), maxMemTable)
}

// maxTxn is what badger allows a transaction, in bytes.
func (o Options) maxTxn() int64 { return txnFraction * o.memTable() / 100 }

// badger returns badger's options for a database in path. DESIGN.md says why each
// is as it is.
func (o Options) badger(path string, log badger.Logger) badger.Options {
	return badger.DefaultOptions(path).
		WithLogger(log).
		WithMetricsEnabled(false).
		WithSyncWrites(false).
		WithDetectConflicts(false).
		WithNumVersionsToKeep(1).
		WithValueThreshold(min(maxValue, o.maxTxn())).
		WithValueLogFileSize(valueLog).
		WithChecksumVerificationMode(options.NoVerification).
		WithCompression(options.None).
		WithBlockCacheSize(0).
		WithMemTableSize(o.memTable()).
		WithNumMemtables(memTables).
		WithNumLevelZeroTables(o.compactionTrigger()).
		WithNumLevelZeroTablesStall(stallZero).
		WithBaseLevelSize(firstLevel).
		WithBaseTableSize(int64(tableFor(o.stored, heapLimit()))).
		WithNumCompactors(compactors)
}
