package recordcache

import (
	"bytes"
	"encoding/binary"
	"sync"
)

// A shard has an index and a ring behind it. Entries stand in the ring in the
// order in which they came, and are found by the index: a hash table with linear
// probing, whose slots hold the place of an entry and 16 bits of its key's hash,
// of which the first also say where the search begins. So a slot can be moved, and
// a key that is not there is as a rule not looked for in the ring.
const (
	unit      = 8              // what places and sizes of entries are counted in, bytes
	shardSize = 1 << 16 * unit // so that 16 bits hold a place
	slots     = 1 << 13        // of the index
	mostUsed  = slots * 3 / 4  // slots, or searches would become long
	slotSize  = 4              // the tag, then the place; 0: free
	ringStart = slots * slotSize

	// An entry: its size in units, the lengths of key and value, the tag; key, value.
	// An entry that was forgotten has no key.
	headSize = 8

	// From manyGaps bytes of forgotten entries on, entries in use are moved to reach the gaps: 16 for each that is
	// freed, if they are spread evenly. The moves cost less than to look for one record in the engine.
	manyGaps  = (shardSize - ringStart) / 16
	mostMoves = 32 // for one new entry

	// MaxPair is the most that a key and its value may have together, in bytes.
	MaxPair = 32 << 10
)

type shard struct {
	mu     sync.Mutex
	memory []byte
	// Entries reach from first to next, around the end of the ring. What is not free
	// is taken by entries, forgotten ones included.
	first, next int
	free        int // bytes
	gaps        int // bytes of forgotten entries
	used        int // slots
}

// begin is for an empty index.
func (s *shard) begin() {
	s.first, s.next, s.free, s.gaps, s.used = ringStart, ringStart, shardSize-ringStart, 0, 0
}

// entry is the bytes of the ring from an entry on.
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

// set reports whether the ring was full.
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

// makeRoom makes room for an entry at s.next, and in the index. It reports whether
// the ring was full.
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

// skip leaves the rest of the ring before its end empty: no entry reaches over it.
func (s *shard) skip(rest int) {
	entry(s.memory[s.next:]).put(rest, 0, nil, nil)
	s.gaps += rest
	s.took(rest)
}

// drop frees the room of the first entry.
func (s *shard) drop(e entry) {
	if e.keyLen() > 0 {
		s.unlink(s.slotOf(e.tag(), s.first))
	} else {
		s.gaps -= e.size()
	}
	s.free += e.size()
	s.first = around(s.first + e.size())
}

// move makes the first entry the last one, so that the gaps behind it can be freed
// before records in use. There is room: what is free ends where the entry begins.
func (s *shard) move(e entry) {
	size, tag := e.size(), e.tag()
	if rest := shardSize - s.next; rest < size {
		s.skip(rest)
	}
	s.setSlot(s.slotOf(tag, s.first), slotValue(tag, s.next))
	copy(s.memory[s.next:], e[:size])
	s.first, s.next = around(s.first+size), around(s.next+size)
}

// took moves s.next behind what was put there.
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

// forget makes an entry a gap, which is free once all before it have gone.
func (s *shard) forget(slot int, e entry) {
	s.unlink(slot)
	e.put(e.size(), 0, nil, nil)
	s.gaps += e.size()
}

func (s *shard) slot(i int) uint32       { return binary.LittleEndian.Uint32(s.memory[i*slotSize:]) }
func (s *shard) setSlot(i int, v uint32) { binary.LittleEndian.PutUint32(s.memory[i*slotSize:], v) }

// home is where the search for a tag begins.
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

// slotOf returns the slot of the entry at a place, which must have one.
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

// unlink frees a slot. Those behind it that a search would no longer reach move
// up (Knuth, The Art of Computer Programming, volume 3, 6.4, algorithm R).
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
