package resp

import (
	"bytes"
	"strings"
)

// This file has BITFIELD, which sees a value as whole numbers of some bits each.

// bitField is one of these numbers.
type bitField struct {
	signed bool
	width  int
	offset int64
}

const errFieldType = Error("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.")

// parseBitField reads a type and an offset.
func (c *Call) parseBitField(i int) (f bitField, err error) {
	kind := Lower(c.Args[i])
	width, err := ParseInteger([]byte(strings.TrimLeft(kind, "iu")))
	if f.signed = strings.HasPrefix(kind, "i"); len(kind) < 2 || err != nil || width < 1 || width > 64 || width == 64 && !f.signed ||
		!f.signed && kind[0] != 'u' {
		return f, errFieldType
	}
	f.width = int(width)
	place, times := bytes.CutPrefix(c.Args[i+1], []byte("#"))
	if f.offset, err = ParseInteger(place); times {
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

// valueRange are the lowest and the highest number.
func (f bitField) valueRange() (low, high int64) {
	if f.signed {
		high = int64(uint64(1)<<(f.width-1) - 1)
		return -high - 1, high
	}
	return 0, int64(uint64(1)<<f.width - 1)
}

// addWithOverflow returns the number with something added, as overflow says where that is too much; ok is false if
// nothing is to be changed then.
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

// valueToSet is plus for a number that is set. A negative one is taken for one above all others where there
// are no signs.
func (op bitFieldOp) valueToSet() (n int64, ok bool) {
	if _, high := op.valueRange(); !op.signed && op.operand < 0 && op.overflow != "wrap" {
		return high, op.overflow == "sat"
	}
	return op.addWithOverflow(0, op.operand, op.overflow)
}

//nolint:gocognit // it reads one word after the other
func (c *Call) parseBitFieldOps() (ops []bitFieldOp, err error) {
	overflow := "wrap"
	for i := 2; i < len(c.Args); {
		op := bitFieldOp{verb: Lower(c.Args[i]), overflow: overflow}
		words := map[string]int{"overflow": 2, "get": 3, "set": 4, "incrby": 4}[op.verb]
		if words == 0 || i+words > len(c.Args) {
			return nil, ErrSyntax
		}
		if op.verb == "overflow" {
			if overflow = Lower(c.Args[i+1]); overflow != "wrap" && overflow != "sat" && overflow != "fail" {
				return nil, Errorf("Invalid OVERFLOW type specified")
			}
			i += words
			continue
		}
		if op.bitField, err = c.parseBitField(i + 1); err == nil && words == 4 {
			op.operand, err = c.Int(i + 3)
		}
		if err != nil {
			return nil, err
		}
		if op.verb != "get" {
			if Lower(c.Args[0]) == "bitfield_ro" {
				return nil, Errorf("BITFIELD_RO only supports the GET subcommand")
			}
			if err := c.checkValueSize(op.offset/8, op.width/8+1); err != nil {
				return nil, err
			}
		}
		ops, i = append(ops, op), i+words
	}
	return ops, nil
}

func handleBitField(c *Call) error {
	ops, err := c.parseBitFieldOps()
	if err != nil {
		return err
	}
	if Lower(c.Args[0]) == "bitfield_ro" {
		value, err := c.readValue(1)
		c.applyBitFieldOps(ops, value)
		return err
	}
	_, err = c.UpdateValue(c.Key(1), func(old []byte) ([]byte, error) { return c.applyBitFieldOps(ops, old), nil })
	return err
}

// applyBitFieldOps answers the operations, and returns what they make of the value.
func (c *Call) applyBitFieldOps(ops []bitFieldOp, value []byte) []byte {
	var written int64 // the end of the last field that is written, in bits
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
		answer := now
		if op.verb == "incrby" {
			next, ok = op.addWithOverflow(now, op.operand, op.overflow)
			answer = next
		}
		if ok {
			c.WriteInt(answer)
		} else { // the value grows all the same
			c.WriteNull()
			next = now
		}
		writeBits(value, op.offset, op.width, uint64(next))
	}
	return value
}
