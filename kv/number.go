package kv

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/internal/base/wire"
)

// MaxWhole is the largest absolute value of an integer counter.
const MaxWhole = 1 << 59

// Errors returned when a number is parsed or incremented.
var (
	ErrNotNumber   = errors.New("the value is not a number")
	ErrNumberRange = errors.New("number out of range: integers must be within ±2^59, and other numbers must fit a 64-bit float")
)

// Number is the value of a counter. It equals Whole + Fraction. Integer and floating-point amounts are summed
// separately, so that integers stay exact whatever else is added. Whole wraps around on overflow, so the
// difference of two sums is correct even if the sums have overflowed.
type Number struct {
	Whole    int64
	Fraction float64 // sum of the floating-point amounts; finite, and never -0
}

// ParseNumber parses a number in JSON syntax.
func ParseNumber(text string) (Number, error) {
	if text == "" || !isDigit(text[len(text)-1]) || text[0] != '-' && !isDigit(text[0]) || !json.Valid([]byte(text)) {
		return Number{}, ErrNotNumber
	}
	if !strings.ContainsAny(text, ".eE") {
		whole, err := strconv.ParseInt(text, 10, 64)
		if n := (Number{Whole: whole}); err == nil && n.inRange() {
			return n, nil
		}
		return Number{}, ErrNumberRange
	}
	f, err := strconv.ParseFloat(text, 64)
	if n := (Number{}).Plus(Number{Fraction: f}); err == nil && n.inRange() {
		return n, nil
	}
	return Number{}, ErrNumberRange
}

func isDigit(c byte) bool { return '0' <= c && c <= '9' }

// String formats the number in JSON syntax. A number that is too large for an integer is written with an
// exponent, so that [ParseNumber] reads it as a float.
func (n Number) String() string {
	if n = n.foldFraction(); n.Fraction == 0 {
		return strconv.FormatInt(n.Whole, 10)
	}
	f := n.Float()
	if size := math.Abs(f); size != 0 && (size < 1e-6 || size > MaxWhole) {
		return strconv.FormatFloat(f, 'e', -1, 64)
	}
	return strconv.FormatFloat(f, 'f', -1, 64)
}

// Float returns the nearest 64-bit float.
func (n Number) Float() float64 {
	if n.Fraction == math.Trunc(n.Fraction) && max(math.Abs(n.Fraction), math.Abs(float64(n.Whole))) < MaxWhole {
		return float64(n.Whole + int64(n.Fraction)) // adding the parts as floats would round twice
	}
	return clampFinite(float64(n.Whole) + n.Fraction)
}

// NumberOf converts f to a Number. An integral f is stored as an integer where possible, so that sums stay
// exact.
func NumberOf(f float64) Number { return Number{Fraction: f}.foldFraction() }

// foldFraction converts n to a pure integer if its floating-point part is a whole number. For example, 2 +
// 3.0 becomes 5. n is returned unchanged if that part exceeds 2^53, where floats are inexact, or if the
// result would be out of range.
func (n Number) foldFraction() Number {
	if n.Fraction != math.Trunc(n.Fraction) || math.Abs(n.Fraction) > 1<<53 {
		return n
	}
	if whole := (Number{Whole: n.Whole + int64(n.Fraction)}); whole.inRange() {
		return whole
	}
	return n
}

// Plus returns n + o.
func (n Number) Plus(o Number) Number {
	return Number{Whole: n.Whole + o.Whole, Fraction: clampFinite(n.Fraction + o.Fraction)}
}

// Minus returns n - o.
func (n Number) Minus(o Number) Number {
	return n.Plus(Number{Whole: -o.Whole, Fraction: -o.Fraction})
}

// clampFinite clamps infinities to the largest finite float of the same sign, and turns -0 into 0.
func clampFinite(f float64) float64 {
	if f == 0 {
		return 0
	}
	return max(-math.MaxFloat64, min(math.MaxFloat64, f))
}

// Check returns [ErrNumberRange] if n is outside the range that a client may add to a counter.
func (n Number) Check() error {
	if !n.inRange() {
		return ErrNumberRange
	}
	return nil
}

// inRange reports whether n is within the range that clients may read or add.
func (n Number) inRange() bool {
	return -MaxWhole <= n.Whole && n.Whole <= MaxWhole && math.Abs(n.Float()) < math.MaxFloat64 && math.Abs(n.Fraction) < math.MaxFloat64
}

// compare orders numbers in an arbitrary but deterministic way, to break ties in merges. It is not a numeric
// comparison.
func (n Number) compare(o Number) int {
	return cmp.Or(cmp.Compare(n.Whole, o.Whole), cmp.Compare(n.Fraction, o.Fraction))
}

// AppendNumber appends the encoding of n: Whole as a signed varint, a flag, and the bits of Fraction if it is
// not zero.
func AppendNumber(dst []byte, n Number) []byte {
	dst = wire.AppendBool(binary.AppendVarint(dst, n.Whole), n.Fraction != 0)
	if n.Fraction != 0 {
		dst = binary.BigEndian.AppendUint64(dst, math.Float64bits(n.Fraction))
	}
	return dst
}

// ReadNumber decodes the output of [AppendNumber] and rejects any other input.
func ReadNumber(rd *wire.Reader) Number {
	n := Number{Whole: rd.Varint()}
	if rd.Bool() {
		n.Fraction = math.Float64frombits(rd.Uint64())
		rd.RejectIf(n.Fraction == 0 || math.IsNaN(n.Fraction) || math.IsInf(n.Fraction, 0))
	}
	return n
}

// MarshalJSON implements [json.Marshaler].
func (n Number) MarshalJSON() ([]byte, error) { return []byte(n.String()), nil }

// UnmarshalJSON implements [json.Unmarshaler].
func (n *Number) UnmarshalJSON(b []byte) error {
	parsed, err := ParseNumber(string(b))
	if errors.Is(err, ErrNotNumber) {
		return fmt.Errorf("%.100s is not a number: write it without quotes, such as 5 or 0.5", b)
	}
	*n = parsed
	return err
}
