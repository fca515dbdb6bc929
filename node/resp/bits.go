package resp

import (
	"crypto/subtle"
	"math/bits"
	"slices"

	"github.com/starling-kv/starling/coordinator"
)

// This file has commands that see a value as bits, the first of which is the highest of the first byte.

var bitCommands = []command{
	{
		name: "bitcount", syntax: "key [start end [BYTE | BIT]]", arity: -2, flags: reads, keys: oneKey, run: countBits,
		summary: "Counts the bits that are set.",
	},
	{
		name:   "bitfield",
		syntax: "key [GET encoding offset | [OVERFLOW WRAP | SAT | FAIL] SET encoding offset value | INCRBY encoding offset increment ...]",
		arity:  -2, flags: writes | decides, keys: oneKey, run: bitField, summary: "Reads and changes whole numbers of some bits each.",
	},
	{
		name: "bitfield_ro", syntax: "key [GET encoding offset ...]", arity: -2, flags: reads | fast, keys: oneKey, run: bitField,
		summary: "Reads whole numbers of some bits each.",
	},
	{
		name: "bitop", syntax: "AND | OR | XOR | NOT destkey key [key ...]", arity: -4, flags: writes | decides,
		keys: keys{first: 2, last: -1, step: 1}, run: bitOp, summary: "Stores what becomes of the bits of values.",
	},
	{
		name: "bitpos", syntax: "key bit [start [end [BYTE | BIT]]]", arity: -3, flags: reads, keys: oneKey, run: findBit,
		summary: "Returns the place of the first bit that is set, or is not.",
	},
	{
		name: "getbit", syntax: "key offset", arity: 3, flags: reads | fast, keys: oneKey, run: getBit, summary: "Returns a bit.",
	},
	{
		name: "setbit", syntax: "key offset value", arity: 4, flags: writes | decides, keys: oneKey, run: setBit,
		summary: "Sets a bit, and returns what it was.",
	},
}

const (
	errBitOffset = failure("ERR bit offset is not an integer or out of range")
	maxBit       = 1<<32 - 1
)

func (c *Call) valueOf(i int) ([]byte, error) {
	got, err := c.look(coordinator.Look{Key: c.key(i)}, 0)
	return got.Own.Data, err
}

// bitsOf reads width bits from an offset on. Bits behind the end are 0.
func bitsOf(value []byte, offset int64, width int) (n uint64) {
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

// putBits writes the low width bits of n into value, which must be long enough.
func putBits(value []byte, offset int64, width int, n uint64) {
	for i := offset + int64(width) - 1; i >= offset; i-- {
		value[i/8] = value[i/8]&^(1<<(7-i%8)) | byte(n&1)<<(7-i%8)
		n >>= 1
	}
}

func (c *Call) bitOffset(i int) (int64, error) {
	offset, err := c.integer(i)
	if err != nil || offset < 0 || offset > maxBit {
		return 0, errBitOffset
	}
	return offset, nil
}

func getBit(c *Call) error {
	offset, err := c.bitOffset(2)
	if err != nil {
		return err
	}
	value, err := c.valueOf(1)
	c.int(int64(bitsOf(value, offset, 1)))
	return err
}

func setBit(c *Call) error {
	offset, err := c.bitOffset(2)
	if err != nil {
		return err
	}
	bit, err := c.integer(3)
	if err != nil || bit != 0 && bit != 1 {
		return failf("bit is not an integer or out of range")
	}
	if err := c.fits(offset/8, 1); err != nil {
		return err
	}
	was := uint64(0)
	_, err = c.update(c.key(1), func(old []byte) ([]byte, error) {
		was = bitsOf(old, offset, 1)
		next := copyForBits(old, offset+1)
		putBits(next, offset, 1, uint64(bit))
		return next, nil
	})
	c.int(int64(was))
	return err
}

// stretch reads from the i-th word on which bits are meant: from first up to end.
func (c *Call) stretch(i int, value []byte) (first, end int64, err error) {
	unit, places := int64(8), len(value)
	if i+2 < len(c.args) {
		switch {
		case i+3 < len(c.args), !c.is(i+2, "BYTE") && !c.is(i+2, "BIT"):
			return 0, 0, errSyntax
		case c.is(i+2, "BIT"):
			unit, places = 1, 8*len(value)
		}
	}
	from, to := int64(0), int64(-1)
	if i < len(c.args) {
		from, err = c.integer(i)
	}
	if err == nil && i+1 < len(c.args) {
		to, err = c.integer(i + 1)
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

func countBits(c *Call) error {
	if len(c.args) == 3 {
		return errSyntax
	}
	value, err := c.valueOf(1)
	if err != nil {
		return err
	}
	first, end, err := c.stretch(2, value)
	n := 0
	for ; first < end; first += 64 {
		n += bits.OnesCount64(bitsOf(value, first, int(min(64, end-first))))
	}
	c.int(int64(n))
	return err
}

func findBit(c *Call) error {
	bit, err := c.integer(2)
	if err != nil || bit != 0 && bit != 1 {
		return failf("The bit argument must be 1 or 0.")
	}
	value, err := c.valueOf(1)
	if err != nil {
		return err
	}
	if len(value) == 0 {
		c.int(-bit)
		return nil
	}
	first, end, err := c.stretch(3, value)
	if err != nil {
		return err
	}
	for at := first; at < end; at++ {
		if bitsOf(value, at, 1) == uint64(bit) {
			c.int(at)
			return nil
		}
	}
	if bit == 0 && len(c.args) < 5 && first < end { // zeros follow a value for ever
		c.int(end)
		return nil
	}
	c.int(-1)
	return nil
}

func bitOp(c *Call) error {
	op, sources := lower(c.args[1]), c.args[3:]
	if !slices.Contains([]string{"and", "or", "xor", "not"}, op) {
		return errSyntax
	}
	if op == "not" && len(sources) != 1 {
		return failf("BITOP NOT must be called with a single source key.")
	}
	values := make([][]byte, len(sources))
	for i := range sources {
		var err error
		if values[i], err = c.valueOf(i + 3); err != nil {
			return err
		}
	}
	next := combineBits(op, values)
	var ops []coordinator.Op
	if len(next) > 0 {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbSet, Value: next})
	}
	c.int(int64(len(next)))
	return c.become(c.key(2), ops)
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
