package badgerengine

import "testing"

// The tables of the last level grow with the database, and so does the temporary space that a compaction into
// that level needs.
func TestLastLevelOutput(t *testing.T) {
	for disk, want := range map[uint64]uint64{
		320 << 20: 22, 1 << 30: 22, 30 << 30: 88, 1 << 40: 176,
	} {
		if got := lastLevelOutput(disk, minTableSize) >> 20; got != want {
			t.Errorf("a disk of %d MiB: %d MiB, want %d", disk>>20, got, want)
		}
	}
}

// On a small disk, the space reserved for the engine's temporary files must leave room for data. A smaller
// reserve is safe there, because a compaction writes no more than is stored.
func TestReserve(t *testing.T) {
	o := Options{MemTableSize: 8 << 20}
	for _, disk := range []uint64{100 << 20, 400 << 20, 1 << 30, 100 << 30} {
		reserve, fixed := o.Reserve(disk), uint64(70<<20)
		if stored := disk - min(disk, reserve); stored < (disk-fixed)/2-1<<20 || reserve < min(stored, 400<<20) {
			t.Errorf("a disk of %d MiB: unexpected reserve of %d MiB", disk>>20, reserve>>20)
		}
	}
}

func TestChooseMemTableSize(t *testing.T) {
	for _, tt := range []struct{ heap, spare, want int64 }{ // in MiB
		{0, 9000, 8}, {512, 9000, 8}, {1024, 9000, 16}, {2048, 9000, 32}, {99000, 9000, 32}, {2048, 1800, 16}, {2048, 0, 8},
	} {
		o := Options{MemTableSize: ChooseMemTableSize(tt.heap<<20, 100<<30, uint64(tt.spare)<<20)}
		if o.MemTableSize != tt.want<<20 || o.MaxBatch() != (Options{MemTableSize: smallMemTable}).MaxBatch() {
			t.Errorf("%+v: memtables of %d MiB, and batches of %d bytes", tt, o.MemTableSize>>20, o.MaxBatch())
		}
	}
}

// Only small disks start compactions earlier than usual, because doing so increases write amplification.
func TestCompactionTrigger(t *testing.T) {
	for disk, want := range map[uint64]int{0: 16, 100 << 20: 2, 400 << 20: 2, 640 << 20: 6, 2 << 30: 16, 1 << 40: 16} {
		if got := (Options{MemTableSize: 8 << 20, diskBytes: disk}).compactionTrigger(); got != want {
			t.Errorf("a disk of %d MiB: %d tables, want %d", disk>>20, got, want)
		}
	}
}

// Tables have the minimum size until there are too many of them. They then grow with the store, as far as the
// heap limit allows.
func TestBaseTableSize(t *testing.T) {
	const gib = 1 << 30
	for _, tt := range []struct {
		stored, heap uint64
		size, atMost uint64
	}{
		{stored: 0, heap: 64 * gib, size: 2, atMost: 0},
		{stored: 10 * gib, heap: 64 * gib, size: 2, atMost: 2000},
		{stored: 100 * gib, heap: gib / 4, size: 2, atMost: 8000},
		{stored: 100 * gib, heap: gib, size: 8, atMost: 2000},
		{stored: 1000 * gib, heap: 4 * gib, size: 16, atMost: 6000},
	} {
		size := baseTableSize(tt.stored, int64(tt.heap))
		if tables := estimateTables(tt.stored, size); size>>20 != tt.size || tables > tt.atMost {
			t.Errorf("%d GiB with a heap of %d MiB: %d tables with a base size of %d MiB; want %d MiB and at most %d tables",
				tt.stored/gib, tt.heap>>20, tables, size>>20, tt.size, tt.atMost)
		}
	}
}
