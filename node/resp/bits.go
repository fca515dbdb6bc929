package resp

import (
	"crypto/subtle"
	"math/bits"
	"slices"

	"github.com/starling-kv/starling/coordinator"
)

// This file has commands that see a value as bits, the first of which is the highest of the first byte.

var BitCommands = []Spec{
	{
		Name: "bitcount", Syntax: "key [start end [BYTE | BIT]]", Arity: -2, Flags: Reads, Keys: OneKey, Run: handleBitCount,
		Summary: "Counts the bits that are set.",
	},
	{
		Name:   "bitfield",
		Syntax: "key [GET encoding offset | [OVERFLOW WRAP | SAT | FAIL] SET encoding offset value | INCRBY encoding offset increment ...]",
		Arity:  -2, Flags: Writes | RunsAtHome, Keys: OneKey, Run: handleBitField, Summary: "Reads and changes whole numbers of some bits each.",
	},
	{
		Name: "bitfield_ro", Syntax: "key [GET encoding offset ...]", Arity: -2, Flags: Reads | Fast, Keys: OneKey, Run: handleBitField,
		Summary: "Reads whole numbers of some bits each.",
	},
	{
		Name: "bitop", Syntax: "AND | OR | XOR | NOT destkey key [key ...]", Arity: -4, Flags: Writes | RunsAtHome,
		Keys: KeySpec{First: 2, Last: -1, Step: 1}, Run: handleBitOp, Summary: "Stores what becomes of the bits of values.",
	},
	{
		Name: "bitpos", Syntax: "key bit [start [end [BYTE | BIT]]]", Arity: -3, Flags: Reads, Keys: OneKey, Run: handleBitPos,
		Summary: "Returns the place of the first bit that is set, or is not.",
	},
	{
		Name: "getbit", Syntax: "key offset", Arity: 3, Flags: Reads | Fast, Keys: OneKey, Run: handleGetBit, Summary: "Returns a bit.",
	},
	{
		Name: "setbit", Syntax: "key offset value", Arity: 4, Flags: Writes | RunsAtHome, Keys: OneKey, Run: handleSetBit,
		Summary: "Sets a bit, and returns what it was.",
	},
}

const (
	errBitOffset = Error("ERR bit offset is not an integer or out of range")
	maxBit       = 1<<32 - 1
)

func (c *Call) readValue(i int) ([]byte, error) {
	got, err := c.Read(coordinator.Look{Key: c.Key(i)}, 0)
	return got.Own.Data, err
}

// readBits reads width bits from an offset on. Bits behind the end are 0.
func readBits(value []byte, offset int64, width int) (n uint64) {
	for i := offset; i < offset+int64(width); i++ {
		n <<= 1
		if i/8 < int64(len(value)) {
			n |= uint64(value[i/8] >> (7 - i%8) & 1)
		}
	}
	return n
}

// copyForBits returns a copy of value that is padded with zeros to hold at least the given number of bits.
func copyForBits(value []byte, length int64) []byte {
	next := make([]byte, max(len(value), int((length+7)/8)))
	copy(next, value)
	return next
}

// writeBits writes the low width bits of n into value, which must be long enough.
func writeBits(value []byte, offset int64, width int, n uint64) {
	for i := offset + int64(width) - 1; i >= offset; i-- {
		value[i/8] = value[i/8]&^(1<<(7-i%8)) | byte(n&1)<<(7-i%8)
		n >>= 1
	}
}

func (c *Call) parseBitOffset(i int) (int64, error) {
	offset, err := c.Int(i)
	if err != nil || offset < 0 || offset > maxBit {
		return 0, errBitOffset
	}
	return offset, nil
}

func handleGetBit(c *Call) error {
	offset, err := c.parseBitOffset(2)
	if err != nil {
		return err
	}
	value, err := c.readValue(1)
	c.WriteInt(int64(readBits(value, offset, 1)))
	return err
}

func handleSetBit(c *Call) error {
	offset, err := c.parseBitOffset(2)
	if err != nil {
		return err
	}
	bit, err := c.Int(3)
	if err != nil || bit != 0 && bit != 1 {
		return Errorf("bit is not an integer or out of range")
	}
	if err := c.checkValueSize(offset/8, 1); err != nil {
		return err
	}
	was := uint64(0)
	_, err = c.UpdateValue(c.Key(1), func(old []byte) ([]byte, error) {
		was = readBits(old, offset, 1)
		next := copyForBits(old, offset+1)
		writeBits(next, offset, 1, uint64(bit))
		return next, nil
	})
	c.WriteInt(int64(was))
	return err
}

// parseBitRange reads from the i-th word on which bits are meant: from first up to end.
func (c *Call) parseBitRange(i int, value []byte) (first, end int64, err error) {
	unit, places := int64(8), len(value)
	if i+2 < len(c.Args) {
		switch {
		case i+3 < len(c.Args), !c.IsOption(i+2, "BYTE") && !c.IsOption(i+2, "BIT"):
			return 0, 0, ErrSyntax
		case c.IsOption(i+2, "BIT"):
			unit, places = 1, 8*len(value)
		}
	}
	from, to := int64(0), int64(-1)
	if i < len(c.Args) {
		from, err = c.Int(i)
	}
	if err == nil && i+1 < len(c.Args) {
		to, err = c.Int(i + 1)
	}
	clamp := func(at int64) int64 {
		if at < 0 {
			at += int64(places)
		}
		return max(0, at)
	}
	from, to = clamp(from), min(clamp(to), int64(places)-1)
	return from * unit, max(from, to+1) * unit, err
}

func handleBitCount(c *Call) error {
	if len(c.Args) == 3 {
		return ErrSyntax
	}
	value, err := c.readValue(1)
	if err != nil {
		return err
	}
	first, end, err := c.parseBitRange(2, value)
	n := 0
	for ; first < end; first += 64 {
		n += bits.OnesCount64(readBits(value, first, int(min(64, end-first))))
	}
	c.WriteInt(int64(n))
	return err
}

func handleBitPos(c *Call) error {
	bit, err := c.Int(2)
	if err != nil || bit != 0 && bit != 1 {
		return Errorf("The bit argument must be 1 or 0.")
	}
	value, err := c.readValue(1)
	if err != nil {
		return err
	}
	if len(value) == 0 {
		c.WriteInt(-bit)
		return nil
	}
	first, end, err := c.parseBitRange(3, value)
	if err != nil {
		return err
	}
	for at := first; at < end; at++ {
		if readBits(value, at, 1) == uint64(bit) {
			c.WriteInt(at)
			return nil
		}
	}
	if bit == 0 && len(c.Args) < 5 && first < end { // zeros follow a value for ever
		c.WriteInt(end)
		return nil
	}
	c.WriteInt(-1)
	return nil
}

func handleBitOp(c *Call) error {
	op, sources := Lower(c.Args[1]), c.Args[3:]
	if !slices.Contains([]string{"and", "or", "xor", "not"}, op) {
		return ErrSyntax
	}
	if op == "not" && len(sources) != 1 {
		return Errorf("BITOP NOT must be called with a single source key.")
	}
	values := make([][]byte, len(sources))
	for i := range sources {
		var err error
		if values[i], err = c.readValue(i + 3); err != nil {
			return err
		}
	}
	next := combineBits(op, values)
	var ops []coordinator.Op
	if len(next) > 0 {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbSet, Value: next})
	}
	c.WriteInt(int64(len(next)))
	return c.replaceContents(c.Key(2), ops)
}

// combineBits computes the result of BITOP, for which shorter values are padded with zeros. It visits only the bytes that
// the values have, so that many empty sources beside a long one cost nothing.
func combineBits(op string, values [][]byte) []byte {
	shortest, longest := len(values[0]), 0
	for _, value := range values {
		shortest, longest = min(shortest, len(value)), max(longest, len(value))
	}
	result := make([]byte, longest)
	copy(result, values[0])
	for _, value := range values[1:] {
		switch op {
		case "and":
			for i, b := range value {
				result[i] &= b
			}
		case "or":
			for i, b := range value {
				result[i] |= b
			}
		default:
			subtle.XORBytes(result, result, value)
		}
	}
	switch op {
	case "and":
		clear(result[shortest:])
	case "not":
		for i := range result {
			result[i] = ^result[i]
		}
	}
	return result
}
