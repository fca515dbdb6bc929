package lua

import (
	"math"
	"strconv"
	"strings"

	glua "github.com/yuin/gopher-lua"
)

// formatNumber formats f like C's printf with "%.*g" and the given number of significant digits.
func formatNumber(f float64, digits int) string {
	sign := ""
	if math.Signbit(f) {
		sign = "-"
	}
	switch {
	case math.IsInf(f, 0):
		return sign + "inf"
	case math.IsNaN(f):
		return sign + "nan"
	case f == 0:
		return sign + "0"
	}
	if digits >= 14 && f == math.Trunc(f) && math.Abs(f) < 1e14 {
		return strconv.FormatInt(int64(f), 10)
	}
	return strconv.FormatFloat(f, 'g', digits, 64)
}

// readFloat parses the number at the start of s like C's strtod. It also returns the number of bytes
// consumed.
func readFloat(s string) (f float64, n int) {
	sign := 1.0
	if s != "" && (s[0] == '-' || s[0] == '+') {
		if n = 1; s[0] == '-' {
			sign = -1
		}
	}
	start := strings.ToLower(s[n:min(len(s), n+len("infinity"))])
	for _, word := range []string{"infinity", "inf", "nan"} {
		if strings.HasPrefix(start, word) {
			f, _ = strconv.ParseFloat(word, 64)
			return math.Copysign(f, sign), n + len(word)
		}
	}
	digits, exponent := "0123456789", byte('e')
	from := n
	if strings.HasPrefix(start, "0x") {
		digits, exponent = "0123456789abcdefABCDEF", 'p'
		from += len("0x")
	}
	span := func(at int) int { return len(s[at:]) - len(strings.TrimLeft(s[at:], digits)) }
	digitCount := span(from)
	end := from + digitCount
	if end < len(s) && s[end] == '.' {
		if rest := span(end + 1); digitCount+rest > 0 {
			digitCount, end = digitCount+rest, end+1+rest
		}
	}
	if digitCount == 0 {
		if exponent == 'p' { // "0x" without digits is the number 0
			return 0, n + 1
		}
		return 0, 0
	}
	end = skipExponent(s, end, exponent)
	number := s[:end]
	if exponent == 'p' && !strings.ContainsAny(number, "pP") {
		number += "p0"
	}
	f, _ = strconv.ParseFloat(number, 64) // an out-of-range number becomes infinite or 0
	return f, end
}

// skipExponent returns the index after the exponent that starts at s[at] with the given letter. It returns at
// if no exponent starts there.
func skipExponent(s string, at int, letter byte) int {
	if at == len(s) || s[at]|0x20 != letter {
		return at
	}
	from := at + 1
	if from < len(s) && (s[from] == '-' || s[from] == '+') {
		from++
	}
	if digits := len(s[from:]) - len(strings.TrimLeft(s[from:], "0123456789")); digits > 0 {
		return from + digits
	}
	return at
}

func toNumber(r *execution, ls *glua.LState) int {
	ls.CheckAny(1)
	base := optInt(ls, 2, 10)
	if base < 2 || base > 36 {
		ls.ArgError(2, "base out of range")
	}
	v := ls.Get(1)
	if _, is := v.(glua.LNumber); is && base == 10 {
		ls.Push(v)
		return 1
	}
	if !isStringOrNumber(v) {
		ls.Push(glua.LNil)
		return 1
	}
	s := strings.TrimSpace(stringOf(v))
	r.chargeSteps(ls, len(s)/8)
	f, ok := parseNumber(s, base)
	if !ok {
		ls.Push(glua.LNil)
		return 1
	}
	ls.Push(glua.LNumber(f))
	return 1
}

func parseNumber(s string, base int) (float64, bool) {
	if base == 10 {
		f, n := readFloat(s)
		return f, n > 0 && n == len(s)
	}
	if base == 16 {
		s = strings.TrimPrefix(strings.ToLower(s), "0x")
	}
	n, err := strconv.ParseInt(s, base, 64)
	return float64(n), err == nil
}
