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
	unit      = 8              // granularity of entry offsets and sizes, in bytes
	shardSize = 1 << 16 * unit // the largest size for which an offset fits into 16 bits
	slots     = 1 << 13        // number of slots in a shard's index
	mostUsed  = slots * 3 / 4  // load limit of the index, which keeps probe sequences short
	slotSize  = 4              // bytes per slot: a tag and an offset, or 0 if the slot is free
	ringStart = slots * slotSize

	// headerSize is the size of an entry's header, which has four 16-bit fields: the entry's size in units,
	// the key length, the value length and the tag. The key and the value follow. A deleted entry has an
	// empty key.
	headSize = 8

	// manyGaps is the number of bytes in deleted entries at which a shard starts moving live entries to
	// reclaim the gaps, instead of evicting them. If gaps are spread evenly, this moves 16 entries for each
	// one reclaimed, which costs less than one lookup in the engine.
	manyGaps  = (shardSize - ringStart) / 16
	mostMoves = 32 // most entries moved to make room for one insertion

	// MaxPair is the largest combined size of a key and its value that is cached, in bytes.
	MaxPair = 32 << 10
)

type shard struct {
	mu     sync.Mutex
	memory []byte
	// first is the offset of the oldest entry, and next is where the next entry goes. The entries in between,
	// including deleted ones, are contiguous and wrap around the end of the ring.
	first, next int
	free        int // unused bytes between next and first
	gaps        int // bytes taken by deleted entries
	used        int // number of occupied index slots
}

// resetRing marks the ring as empty. The index must already be zeroed.
func (s *shard) begin() {
	s.first, s.next, s.free, s.gaps, s.used = ringStart, ringStart, shardSize-ringStart, 0, 0
}

// entry is a slice of the ring that begins with an entry's header. It may extend beyond the entry.
type entry []byte

func (e entry) size() int     { return int(binary.LittleEndian.Uint16(e)) * unit }
func (e entry) keyLen() int   { return int(binary.LittleEndian.Uint16(e[2:])) }
func (e entry) valueLen() int { return int(binary.LittleEndian.Uint16(e[4:])) }
func (e entry) tag() uint16   { return binary.LittleEndian.Uint16(e[6:]) }
func (e entry) key() []byte   { return e[headSize:][:e.keyLen()] }
func (e entry) value() []byte { return e[headSize+e.keyLen():][:e.valueLen()] }

func (e entry) put(size int, tag uint16, key, value []byte) {
	binary.LittleEndian.PutUint16(e, uint16(size/unit))
	binary.LittleEndian.PutUint16(e[2:], uint16(len(key)))
	binary.LittleEndian.PutUint16(e[4:], uint16(len(value)))
	binary.LittleEndian.PutUint16(e[6:], tag)
	copy(e[headSize:], key)
	copy(e[headSize+len(key):], value)
}

// set stores value under key, and reports whether the shard was full, so that entries had to be moved or
// evicted.
func (s *shard) set(tag uint16, key, value []byte) (full bool) {
	size := headSize + len(key) + len(value)
	if slot, e, ok := s.find(tag, key); ok {
		if size <= e.size() && size > e.size()/2 {
			e.put(e.size(), tag, key, value)
			return false
		}
		s.forget(slot, e)
	}
	if len(key) == 0 || len(key)+len(value) > MaxPair {
		return false
	}
	size = (size + unit - 1) &^ (unit - 1)
	full = s.makeRoom(size)
	entry(s.memory[s.next:]).put(size, tag, key, value)
	s.link(tag, s.next)
	s.took(size)
	return full
}

// makeRoom frees size contiguous bytes at s.next, and one index slot. It reports whether it had to move or
// evict entries.
func (s *shard) makeRoom(size int) (full bool) {
	for moves := 0; ; {
		rest := shardSize - s.next
		switch {
		case rest < size && s.free >= rest:
			s.skip(rest)
			continue
		case s.free >= size && s.used < mostUsed:
			return full
		}
		full = true
		if e := entry(s.memory[s.first:]); e.keyLen() > 0 && s.gaps >= manyGaps && s.used < mostUsed && moves < mostMoves {
			s.move(e)
			moves++
		} else {
			s.drop(e)
		}
	}
}

// padToEnd fills the last rest bytes of the ring with a deleted entry, because an entry cannot wrap around
// the end.
func (s *shard) skip(rest int) {
	entry(s.memory[s.next:]).put(rest, 0, nil, nil)
	s.gaps += rest
	s.took(rest)
}

// evictOldest frees the space of e, which must be the oldest entry.
func (s *shard) drop(e entry) {
	if e.keyLen() > 0 {
		s.unlink(s.slotOf(e.tag(), s.first))
	} else {
		s.gaps -= e.size()
	}
	s.free += e.size()
	s.first = around(s.first + e.size())
}

// moveOldest moves e, the oldest entry, to the newest position, so that the gaps after it can be reclaimed
// without evicting it. There is always room, because the free space ends where e begins.
func (s *shard) move(e entry) {
	size, tag := e.size(), e.tag()
	if rest := shardSize - s.next; rest < size {
		s.skip(rest)
	}
	s.setSlot(s.slotOf(tag, s.first), slotValue(tag, s.next))
	copy(s.memory[s.next:], e[:size])
	s.first, s.next = around(s.first+size), around(s.next+size)
}

// advanceNext moves s.next past the size bytes that were just written there.
func (s *shard) took(size int) {
	s.free -= size
	s.next = around(s.next + size)
}

func around(place int) int {
	if place == shardSize {
		return ringStart
	}
	return place
}

// deleteEntry turns e into a gap. Its space is reclaimed when it becomes the oldest entry.
func (s *shard) forget(slot int, e entry) {
	s.unlink(slot)
	e.put(e.size(), 0, nil, nil)
	s.gaps += e.size()
}

func (s *shard) slot(i int) uint32       { return binary.LittleEndian.Uint32(s.memory[i*slotSize:]) }
func (s *shard) setSlot(i int, v uint32) { binary.LittleEndian.PutUint32(s.memory[i*slotSize:], v) }

// homeSlot returns the index slot at which probing for tag starts.
func home(tag uint16) int { return int(tag) * slots >> 16 }

func after(slot int) int { return (slot + 1) % slots }

func slotValue(tag uint16, place int) uint32 { return uint32(tag)<<16 | uint32(place/unit) }

func (s *shard) find(tag uint16, key []byte) (slot int, e entry, ok bool) {
	for i := home(tag); ; i = after(i) {
		v := s.slot(i)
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

// slotOf returns the index slot that points to the entry at offset. That entry must not be deleted.
func (s *shard) slotOf(tag uint16, place int) int {
	i, want := home(tag), slotValue(tag, place)
	for s.slot(i) != want {
		i = after(i)
	}
	return i
}

func (s *shard) link(tag uint16, place int) {
	i := home(tag)
	for s.slot(i) != 0 {
		i = after(i)
	}
	s.setSlot(i, slotValue(tag, place))
	s.used++
}

// removeSlot frees an index slot, and shifts back the following slots that probing could otherwise not reach
// (Knuth, The Art of Computer Programming, volume 3, 6.4, algorithm R).
func (s *shard) unlink(gap int) {
	for i := after(gap); s.slot(i) != 0; i = after(i) {
		v := s.slot(i)
		if (i-home(uint16(v>>16)))&(slots-1) >= (i-gap)&(slots-1) {
			s.setSlot(gap, v)
			gap = i
		}
	}
	s.setSlot(gap, 0)
	s.used--
}
