package datatypes

import (
	"bytes"
	"crypto/subtle"
	"math/bits"
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
)

// The bit commands treat a string as an array of bits. Bit 0 is the most significant bit of the first byte.

// BitCommands are the commands that treat a string as a bitmap.
var BitCommands = []command.Spec{
	{
		Name: "bitcount", Syntax: "key [start end [BYTE | BIT]]", Arity: -2, Flags: command.Reads, Keys: command.OneKey, Run: handleBitCount,
		Summary: "Counts the bits that are set.",
	},
	{
		Name:   "bitfield",
		Syntax: "key [GET encoding offset | [OVERFLOW WRAP | SAT | FAIL] SET encoding offset value | INCRBY encoding offset increment ...]",
		Arity:  -2, Flags: command.Writes | command.RunsAtHome, Keys: command.OneKey, Run: handleBitField,
		Summary: "Reads and changes integers of arbitrary width within a string.",
	},
	{
		Name: "bitfield_ro", Syntax: "key [GET encoding offset ...]", Arity: -2, Flags: command.Reads | command.Fast, Keys: command.OneKey,
		Run: handleBitField, Summary: "Reads integers of arbitrary width within a string.",
	},
	{
		Name: "bitop", Syntax: "AND | OR | XOR | NOT destkey key [key ...]", Arity: -4, Flags: command.Writes | command.RunsAtHome,
		Keys: command.KeySpec{First: 2, Last: -1, Step: 1}, Run: handleBitOp,
		Summary: "Combines strings with a bitwise operation and stores the result.",
	},
	{
		Name: "bitpos", Syntax: "key bit [start [end [BYTE | BIT]]]", Arity: -3, Flags: command.Reads, Keys: command.OneKey, Run: handleBitPos,
		Summary: "Returns the position of the first bit with the given value.",
	},
	{
		Name: "getbit", Syntax: "key offset", Arity: 3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleGetBit,
		Summary: "Returns a bit.",
	},
	{
		Name: "setbit", Syntax: "key offset value", Arity: 4, Flags: command.Writes | command.RunsAtHome, Keys: command.OneKey, Run: handleSetBit,
		Summary: "Sets a bit and returns its old value.",
	},
}

const (
	errBitOffset = proto.Error("ERR bit offset is not an integer or out of range")
	maxBit       = 1<<32 - 1
)

func readValue(c *command.Call, i int) ([]byte, error) {
	got, err := c.Read(coordinator.Query{Key: c.Key(i)}, 0)
	return got.Own.Data, err
}

// readBits returns width bits of value, starting at the bit offset. Bits beyond the end of the value are 0.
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

func parseBitOffset(c *command.Call, i int) (int64, error) {
	offset, err := c.Int(i)
	if err != nil || offset < 0 || offset > maxBit {
		return 0, errBitOffset
	}
	return offset, nil
}

func handleGetBit(c *command.Call) error {
	offset, err := parseBitOffset(c, 2)
	if err != nil {
		return err
	}
	value, err := readValue(c, 1)
	c.WriteInt(int64(readBits(value, offset, 1)))
	return err
}

func handleSetBit(c *command.Call) error {
	offset, err := parseBitOffset(c, 2)
	if err != nil {
		return err
	}
	bit, err := c.Int(3)
	if err != nil || bit != 0 && bit != 1 {
		return proto.Errorf("bit is not an integer or out of range")
	}
	if err := c.CheckValueSize(offset/8, 1); err != nil {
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

// parseBitRange parses the optional "start end [BYTE | BIT]" that begins at argument i. It returns the
// half-open range of bit offsets.
func parseBitRange(c *command.Call, i int, value []byte) (first, end int64, err error) {
	unit, length := int64(8), len(value)
	if i+2 < len(c.Args) {
		switch {
		case i+3 < len(c.Args), !c.IsOption(i+2, "BYTE") && !c.IsOption(i+2, "BIT"):
			return 0, 0, proto.ErrSyntax
		case c.IsOption(i+2, "BIT"):
			unit, length = 1, 8*len(value)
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
			at += int64(length)
		}
		return max(0, at)
	}
	from, to = clamp(from), min(clamp(to), int64(length)-1)
	return from * unit, max(from, to+1) * unit, err
}

func handleBitCount(c *command.Call) error {
	if len(c.Args) == 3 {
		return proto.ErrSyntax
	}
	value, err := readValue(c, 1)
	if err != nil {
		return err
	}
	first, end, err := parseBitRange(c, 2, value)
	n := 0
	for ; first < end; first += 64 {
		n += bits.OnesCount64(readBits(value, first, int(min(64, end-first))))
	}
	c.WriteInt(int64(n))
	return err
}

func handleBitPos(c *command.Call) error {
	bit, err := c.Int(2)
	if err != nil || bit != 0 && bit != 1 {
		return proto.Errorf("The bit argument must be 1 or 0.")
	}
	value, err := readValue(c, 1)
	if err != nil {
		return err
	}
	if len(value) == 0 {
		c.WriteInt(-bit)
		return nil
	}
	first, end, err := parseBitRange(c, 3, value)
	if err != nil {
		return err
	}
	for at := first; at < end; at++ {
		if readBits(value, at, 1) == uint64(bit) {
			c.WriteInt(at)
			return nil
		}
	}
	if bit == 0 && len(c.Args) < 5 && first < end { // with no upper bound, BITPOS treats the value as padded with zeros
		c.WriteInt(end)
		return nil
	}
	c.WriteInt(-1)
	return nil
}

func handleBitOp(c *command.Call) error {
	op, sources := command.Lower(c.Args[1]), c.Args[3:]
	if !slices.Contains([]string{"and", "or", "xor", "not"}, op) {
		return proto.ErrSyntax
	}
	if op == "not" && len(sources) != 1 {
		return proto.Errorf("BITOP NOT must be called with a single source key.")
	}
	values := make([][]byte, len(sources))
	for i := range sources {
		var err error
		if values[i], err = readValue(c, i+3); err != nil {
			return err
		}
	}
	next := combineBits(op, values)
	var ops []coordinator.Op
	if len(next) > 0 {
		ops = append(ops, coordinator.Op{Verb: coordinator.VerbSet, Value: next})
	}
	c.WriteInt(int64(len(next)))
	return replaceContents(c, c.Key(2), ops)
}

// combineBits computes the result of BITOP, which treats shorter values as padded with zeros. It does not
// visit that padding, so many empty sources beside a long one cost nothing.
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

// BITFIELD treats a string as an array of integers of arbitrary width.

// bitField is the type and position of one integer that BITFIELD accesses within a string.
type bitField struct {
	signed bool
	width  int
	offset int64
}

const errFieldType = proto.Error("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.")

// parseBitField parses the type in argument i and the offset that follows it.
func parseBitField(c *command.Call, i int) (f bitField, err error) {
	kind := command.Lower(c.Args[i])
	width, err := proto.ParseInteger([]byte(strings.TrimLeft(kind, "iu")))
	if f.signed = strings.HasPrefix(kind, "i"); len(kind) < 2 || err != nil || width < 1 || width > 64 || width == 64 && !f.signed ||
		!f.signed && kind[0] != 'u' {
		return f, errFieldType
	}
	f.width = int(width)
	place, times := bytes.CutPrefix(c.Args[i+1], []byte("#"))
	if f.offset, err = proto.ParseInteger(place); times {
		f.offset *= width
	}
	if err != nil || f.offset < 0 || f.offset > maxBit {
		return f, errBitOffset
	}
	return f, nil
}

func (f bitField) readFrom(value []byte) int64 {
	n := readBits(value, f.offset, f.width)
	if f.signed {
		return int64(n<<(64-f.width)) >> (64 - f.width)
	}
	return int64(n)
}

// valueRange returns the lowest and highest number that the field can hold.
func (f bitField) valueRange() (low, high int64) {
	if f.signed {
		high = int64(uint64(1)<<(f.width-1) - 1)
		return -high - 1, high
	}
	return 0, int64(uint64(1)<<f.width - 1)
}

// addWithOverflow returns n+by under the given overflow mode ("wrap", "sat" or "fail"). If ok is false, the
// sum overflowed in mode "fail" and the field must stay unchanged.
func (f bitField) addWithOverflow(n, by int64, overflow string) (sum int64, ok bool) {
	low, high := f.valueRange()
	sum = n + by
	above, below := by > 0 && (sum < n || sum > high), by < 0 && (sum > n || sum < low)
	switch {
	case !above && !below:
	case overflow == "fail":
		return 0, false
	case overflow == "sat" && above:
		return high, true
	case overflow == "sat":
		return low, true
	}
	var wrapped [8]byte
	writeBits(wrapped[:], 0, f.width, uint64(sum))
	return bitField{signed: f.signed, width: f.width}.readFrom(wrapped[:]), true
}

// bitFieldOp is one operation of BITFIELD.
type bitFieldOp struct {
	bitField

	verb, overflow string
	operand        int64
}

// valueToSet applies the overflow mode to the operand of a SET operation. For an unsigned field, a negative
// operand counts as too large.
func (op bitFieldOp) valueToSet() (n int64, ok bool) {
	if _, high := op.valueRange(); !op.signed && op.operand < 0 && op.overflow != "wrap" {
		return high, op.overflow == "sat"
	}
	return op.addWithOverflow(0, op.operand, op.overflow)
}

//nolint:gocognit // it reads one word after the other
func parseBitFieldOps(c *command.Call) (ops []bitFieldOp, err error) {
	overflow := "wrap"
	for i := 2; i < len(c.Args); {
		op := bitFieldOp{verb: command.Lower(c.Args[i]), overflow: overflow}
		args := map[string]int{"overflow": 2, "get": 3, "set": 4, "incrby": 4}[op.verb]
		if args == 0 || i+args > len(c.Args) {
			return nil, proto.ErrSyntax
		}
		if op.verb == "overflow" {
			if overflow = command.Lower(c.Args[i+1]); overflow != "wrap" && overflow != "sat" && overflow != "fail" {
				return nil, proto.Errorf("Invalid OVERFLOW type specified")
			}
			i += args
			continue
		}
		if op.bitField, err = parseBitField(c, i+1); err == nil && args == 4 {
			op.operand, err = c.Int(i + 3)
		}
		if err != nil {
			return nil, err
		}
		if op.verb != "get" {
			if command.Lower(c.Args[0]) == "bitfield_ro" {
				return nil, proto.Errorf("BITFIELD_RO only supports the GET subcommand")
			}
			if err := c.CheckValueSize(op.offset/8, (int(op.offset%8)+op.width+7)/8); err != nil {
				return nil, err
			}
		}
		ops, i = append(ops, op), i+args
	}
	return ops, nil
}

func handleBitField(c *command.Call) error {
	ops, err := parseBitFieldOps(c)
	if err != nil {
		return err
	}
	if command.Lower(c.Args[0]) == "bitfield_ro" {
		value, err := readValue(c, 1)
		applyBitFieldOps(c, ops, value)
		return err
	}
	_, err = c.UpdateValue(c.Key(1), func(old []byte) ([]byte, error) { return applyBitFieldOps(c, ops, old), nil })
	return err
}

// applyBitFieldOps writes the reply to the operations and returns the resulting value.
func applyBitFieldOps(c *command.Call, ops []bitFieldOp, value []byte) []byte {
	var written int64 // bit offset just after the highest field that is written
	for _, op := range ops {
		if op.verb != "get" {
			written = max(written, op.offset+int64(op.width))
		}
	}
	if written > 0 {
		value = copyForBits(value, written)
	}
	c.WriteArray(len(ops))
	for _, op := range ops {
		now := op.readFrom(value)
		if op.verb == "get" {
			c.WriteInt(now)
			continue
		}
		next, ok := op.valueToSet()
		reply := now
		if op.verb == "incrby" {
			next, ok = op.addWithOverflow(now, op.operand, op.overflow)
			reply = next
		}
		if ok {
			c.WriteInt(reply)
		} else { // overflow in mode FAIL: the field is unchanged, but the string still grows to include it
			c.WriteNull()
			next = now
		}
		writeBits(value, op.offset, op.width, uint64(next))
	}
	return value
}
