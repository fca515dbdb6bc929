package resp

import (
	"bytes"
	"strings"
)

// This file has BITFIELD, which sees a value as whole numbers of some bits each.

// field is one of these numbers.
type field struct {
	signed bool
	width  int
	offset int64
}

const errFieldType = failure("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.")

// fieldAt reads a type and an offset.
func (c *Call) fieldAt(i int) (f field, err error) {
	kind := lower(c.args[i])
	width, err := parseInteger([]byte(strings.TrimLeft(kind, "iu")))
	if f.signed = strings.HasPrefix(kind, "i"); len(kind) < 2 || err != nil || width < 1 || width > 64 || width == 64 && !f.signed ||
		!f.signed && kind[0] != 'u' {
		return f, errFieldType
	}
	f.width = int(width)
	place, times := bytes.CutPrefix(c.args[i+1], []byte("#"))
	if f.offset, err = parseInteger(place); times {
		f.offset *= width
	}
	if err != nil || f.offset < 0 || f.offset > maxBit {
		return f, errBitOffset
	}
	return f, nil
}

func (f field) of(value []byte) int64 {
	n := bitsOf(value, f.offset, f.width)
	if f.signed {
		return int64(n<<(64-f.width)) >> (64 - f.width)
	}
	return int64(n)
}

// ends are the lowest and the highest number.
func (f field) ends() (low, high int64) {
	if f.signed {
		high = int64(uint64(1)<<(f.width-1) - 1)
		return -high - 1, high
	}
	return 0, int64(uint64(1)<<f.width - 1)
}

// plus returns the number with something added, as overflow says where that is too much; ok is false if
// nothing is to be changed then.
func (f field) plus(n, by int64, overflow string) (sum int64, ok bool) {
	low, high := f.ends()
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
	putBits(wrapped[:], 0, f.width, uint64(sum))
	return field{signed: f.signed, width: f.width}.of(wrapped[:]), true
}

// fieldOp is one operation of BITFIELD.
type fieldOp struct {
	field

	verb, overflow string
	by             int64
}

// fits is plus for a number that is set. A negative one is taken for one above all others where there
// are no signs.
func (op fieldOp) fits() (n int64, ok bool) {
	if _, high := op.ends(); !op.signed && op.by < 0 && op.overflow != "wrap" {
		return high, op.overflow == "sat"
	}
	return op.plus(0, op.by, op.overflow)
}

//nolint:gocognit // it reads one word after the other
func (c *Call) fieldOps() (ops []fieldOp, err error) {
	overflow := "wrap"
	for i := 2; i < len(c.args); {
		op := fieldOp{verb: lower(c.args[i]), overflow: overflow}
		words := map[string]int{"overflow": 2, "get": 3, "set": 4, "incrby": 4}[op.verb]
		if words == 0 || i+words > len(c.args) {
			return nil, errSyntax
		}
		if op.verb == "overflow" {
			if overflow = lower(c.args[i+1]); overflow != "wrap" && overflow != "sat" && overflow != "fail" {
				return nil, failf("Invalid OVERFLOW type specified")
			}
			i += words
			continue
		}
		if op.field, err = c.fieldAt(i + 1); err == nil && words == 4 {
			op.by, err = c.integer(i + 3)
		}
		if err != nil {
			return nil, err
		}
		if op.verb != "get" {
			if lower(c.args[0]) == "bitfield_ro" {
				return nil, failf("BITFIELD_RO only supports the GET subcommand")
			}
			if err := c.fits(op.offset/8, op.width/8+1); err != nil {
				return nil, err
			}
		}
		ops, i = append(ops, op), i+words
	}
	return ops, nil
}

func bitField(c *Call) error {
	ops, err := c.fieldOps()
	if err != nil {
		return err
	}
	if lower(c.args[0]) == "bitfield_ro" {
		value, err := c.valueOf(1)
		c.fields(ops, value)
		return err
	}
	_, err = c.update(c.key(1), func(old []byte) ([]byte, error) { return c.fields(ops, old), nil })
	return err
}

// fields answers the operations, and returns what they make of the value.
func (c *Call) fields(ops []fieldOp, value []byte) []byte {
	var written int64 // the end of the last field that is written, in bits
	for _, op := range ops {
		if op.verb != "get" {
			written = max(written, op.offset+int64(op.width))
		}
	}
	if written > 0 {
		value = copyForBits(value, written)
	}
	c.array(len(ops))
	for _, op := range ops {
		now := op.of(value)
		if op.verb == "get" {
			c.int(now)
			continue
		}
		next, ok := op.fits()
		answer := now
		if op.verb == "incrby" {
			next, ok = op.plus(now, op.by, op.overflow)
			answer = next
		}
		if ok {
			c.int(answer)
		} else { // the value grows all the same
			c.null()
			next = now
		}
		putBits(value, op.offset, op.width, uint64(next))
	}
	return value
}
