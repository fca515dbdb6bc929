package recordcache

import (
	"bytes"
	"encoding/binary"
	"sync"
)

// A shard's memory holds an index, followed by a ring buffer of entries in insertion order.
//
// The index is a hash table with linear probing. Each slot holds an entry's offset and its tag, which is 16
// bits of the key's hash. The tag's high bits select the slot where probing starts. So a slot can be moved
// without reading the entry, and a lookup of a missing key rarely touches the ring.
const (
	unit         = 8                // granularity of entry offsets and sizes, in bytes
	shardSize    = 1 << 16 * unit   // the largest size for which an offset fits into 16 bits
	numSlots     = 1 << 13          // number of slots in a shard's index
	maxUsedSlots = numSlots * 3 / 4 // load limit of the index, which keeps probe sequences short
	slotSize     = 4                // bytes per slot: a tag and an offset, or 0 if the slot is free
	ringStart    = numSlots * slotSize

	// headerSize is the size of an entry's header, which has four 16-bit fields: the entry's size in units,
	// the key length, the value length and the tag. The key and the value follow. A deleted entry has an
	// empty key.
	headerSize = 8

	// manyGaps is the number of bytes in deleted entries above which a shard compacts instead of evicting.
	// The shard then makes room by moving live entries over the gaps. At this threshold 1/16 of the buffer is
	// gaps, so reclaiming one gap takes about 16 moves. That is cheaper than rereading an evicted entry from
	// the engine.
	manyGaps = (shardSize - ringStart) / 16
	maxMoves = 32 // maximum number of entries moved to make room for one insertion

	// minSparseGaps is one page. Closing fewer gaps would save no memory.
	minSparseGaps = 4 << 10

	// MaxPair is the largest combined size of a key and its value that is cached, in bytes.
	MaxPair = 32 << 10
)

type shard struct {
	mu     sync.Mutex
	memory []byte
	// The field first is the offset of the oldest entry, and next is the offset for the next insertion. The
	// entries in between, including deleted ones, are contiguous and wrap around the end of the ring buffer.
	first, next int
	free        int // unused bytes between the newest and the oldest entry
	gaps        int // bytes taken by deleted entries
	used        int // number of occupied index slots
}

// resetRing empties the shard's ring buffer of entries. The caller must already have zeroed the hash table
// that points into the buffer.
func (s *shard) resetRing() {
	s.first, s.next, s.free, s.gaps, s.used = ringStart, ringStart, shardSize-ringStart, 0, 0
}

// entry gives access to one cached key-value pair in a shard's ring buffer. The slice starts at the pair's
// header, and may extend past the end of its value.
type entry []byte

func (e entry) size() int     { return int(binary.LittleEndian.Uint16(e)) * unit }
func (e entry) keyLen() int   { return int(binary.LittleEndian.Uint16(e[2:])) }
func (e entry) valueLen() int { return int(binary.LittleEndian.Uint16(e[4:])) }
func (e entry) tag() uint16   { return binary.LittleEndian.Uint16(e[6:]) }
func (e entry) key() []byte   { return e[headerSize:][:e.keyLen()] }
func (e entry) value() []byte { return e[headerSize+e.keyLen():][:e.valueLen()] }

func (e entry) encode(size int, tag uint16, key, value []byte) {
	binary.LittleEndian.PutUint16(e, uint16(size/unit))
	binary.LittleEndian.PutUint16(e[2:], uint16(len(key)))
	binary.LittleEndian.PutUint16(e[4:], uint16(len(value)))
	binary.LittleEndian.PutUint16(e[6:], tag)
	copy(e[headerSize:], key)
	copy(e[headerSize+len(key):], value)
}

// set stores value under key, and reports whether the shard was full, so that entries had to be moved or
// evicted.
func (s *shard) set(tag uint16, key, value []byte) (full bool) {
	size := headerSize + len(key) + len(value)
	if slot, e, ok := s.findEntry(tag, key); ok {
		if size <= e.size() && size > e.size()/2 {
			e.encode(e.size(), tag, key, value)
			return false
		}
		s.deleteEntry(slot, e)
	}
	if len(key) == 0 || len(key)+len(value) > MaxPair {
		return false
	}
	size = (size + unit - 1) &^ (unit - 1)
	if s.isSparse() {
		s.closeGaps()
	}
	full = s.makeRoom(size)
	entry(s.memory[s.next:]).encode(size, tag, key, value)
	s.addSlot(tag, s.next)
	s.advanceNext(size)
	return full
}

// isSparse reports whether the entries begin at the start of the ring buffer, and most of them are deleted.
func (s *shard) isSparse() bool {
	return s.gaps >= minSparseGaps && s.first == ringStart && s.next > ringStart && 2*s.gaps > s.next-ringStart
}

// closeGaps moves the live entries of a sparse shard together. Otherwise a few records that keep being replaced would wander through the
// whole ring buffer, and make all its memory resident.
func (s *shard) closeGaps() {
	end := ringStart
	for at := ringStart; at < s.next; {
		e := entry(s.memory[at:])
		size := e.size()
		if e.keyLen() > 0 {
			s.setSlot(s.slotOf(e.tag(), at), slotValue(e.tag(), end))
			end += copy(s.memory[end:], e[:size])
		}
		at += size
	}
	s.next, s.free, s.gaps = end, shardSize-end, 0
}

// makeRoom frees size contiguous bytes at s.next, and one index slot. It reports whether it had to move or
// evict entries.
func (s *shard) makeRoom(size int) (full bool) {
	for moves := 0; ; {
		rest := shardSize - s.next
		switch {
		case rest < size && s.free >= rest:
			s.padToEnd(rest)
			continue
		case s.free >= size && s.used < maxUsedSlots:
			return full
		}
		full = true
		if e := entry(s.memory[s.first:]); e.keyLen() > 0 && s.gaps >= manyGaps && s.used < maxUsedSlots && moves < maxMoves {
			s.moveOldest(e)
			moves++
		} else {
			s.evictOldest(e)
		}
	}
}

// padToEnd fills the remaining bytes at the end of the ring buffer with a deleted entry, because an entry
// cannot wrap around.
func (s *shard) padToEnd(rest int) {
	entry(s.memory[s.next:]).encode(rest, 0, nil, nil)
	s.gaps += rest
	s.advanceNext(rest)
}

// evictOldest frees the space of e, which must be the oldest entry.
func (s *shard) evictOldest(e entry) {
	if e.keyLen() > 0 {
		s.removeSlot(s.slotOf(e.tag(), s.first))
	} else {
		s.gaps -= e.size()
	}
	s.free += e.size()
	s.first = wrapOffset(s.first + e.size())
}

// moveOldest moves e, the oldest entry, to the newest position in the ring buffer, so that the space of the
// deleted entries after it can be reused without evicting e. There is always room, because the free space
// ends where e begins.
func (s *shard) moveOldest(e entry) {
	size, tag := e.size(), e.tag()
	if rest := shardSize - s.next; rest < size {
		s.padToEnd(rest)
	}
	s.setSlot(s.slotOf(tag, s.first), slotValue(tag, s.next))
	copy(s.memory[s.next:], e[:size])
	s.first, s.next = wrapOffset(s.first+size), wrapOffset(s.next+size)
}

// advanceNext moves s.next past the size bytes that were just written there.
func (s *shard) advanceNext(size int) {
	s.free -= size
	s.next = wrapOffset(s.next + size)
}

func wrapOffset(offset int) int {
	if offset == shardSize {
		return ringStart
	}
	return offset
}

// deleteEntry turns e into a gap. Its space is reclaimed when it becomes the oldest entry.
func (s *shard) deleteEntry(slot int, e entry) {
	s.removeSlot(slot)
	e.encode(e.size(), 0, nil, nil)
	s.gaps += e.size()
}

func (s *shard) slotAt(i int) uint32     { return binary.LittleEndian.Uint32(s.memory[i*slotSize:]) }
func (s *shard) setSlot(i int, v uint32) { binary.LittleEndian.PutUint32(s.memory[i*slotSize:], v) }

// homeSlot returns the index slot at which probing for tag starts.
func homeSlot(tag uint16) int { return int(tag) * numSlots >> 16 }

func nextSlot(slot int) int { return (slot + 1) % numSlots }

func slotValue(tag uint16, offset int) uint32 { return uint32(tag)<<16 | uint32(offset/unit) }

func (s *shard) findEntry(tag uint16, key []byte) (slot int, e entry, ok bool) {
	for i := homeSlot(tag); ; i = nextSlot(i) {
		v := s.slotAt(i)
		if v == 0 {
			return 0, nil, false
		}
		if uint16(v>>16) != tag {
			continue
		}
		if e := entry(s.memory[int(uint16(v))*unit:]); bytes.Equal(e.key(), key) {
			return i, e, true
		}
	}
}

// slotOf returns the hash table slot that points to the entry at offset. The entry must be live, because a
// deleted entry has no slot.
func (s *shard) slotOf(tag uint16, offset int) int {
	i, want := homeSlot(tag), slotValue(tag, offset)
	for s.slotAt(i) != want {
		i = nextSlot(i)
	}
	return i
}

func (s *shard) addSlot(tag uint16, offset int) {
	i := homeSlot(tag)
	for s.slotAt(i) != 0 {
		i = nextSlot(i)
	}
	s.setSlot(i, slotValue(tag, offset))
	s.used++
}

// removeSlot frees an index slot, and shifts back the following slots that probing could otherwise not reach
// (Knuth, The Art of Computer Programming, volume 3, 6.4, algorithm R).
func (s *shard) removeSlot(gap int) {
	for i := nextSlot(gap); s.slotAt(i) != 0; i = nextSlot(i) {
		v := s.slotAt(i)
		if (i-homeSlot(uint16(v>>16)))&(numSlots-1) >= (i-gap)&(numSlots-1) {
			s.setSlot(gap, v)
			gap = i
		}
	}
	s.setSlot(gap, 0)
	s.used--
}
