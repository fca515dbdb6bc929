package proto

import (
	"bytes"
	"math"
	"strconv"
)

// ParseInteger reads a whole number in the one form that a Redis takes: without a plus or a zero
// before its digits.
func ParseInteger(word []byte) (int64, error) {
	n, err := strconv.ParseInt(string(word), 10, 64)
	digits := bytes.TrimPrefix(word, []byte("-"))
	if err != nil || word[0] == '+' || digits[0] == '0' && len(word) > 1 {
		return 0, ErrNotInteger
	}
	return n, nil
}

func ParseFloat(word []byte) (float64, error) {
	text := string(word)
	if bytes.ContainsAny(word, "xX") && !bytes.ContainsAny(word, "pP") {
		text += "p0" // C does not ask for the exponent of 0x10
	}
	f, err := strconv.ParseFloat(text, 64)
	if err != nil || math.IsNaN(f) || bytes.ContainsRune(word, '_') {
		return 0, ErrNotFloat
	}
	return f, nil
}

// ResolveRange returns the places that a range means, of which negative ends count from the
// last: places[first:end], which may be none.
func ResolveRange(from, to int64, places int) (first, end int) {
	n := int64(places)
	if from < 0 {
		from = max(0, n+from)
	}
	if to < 0 {
		to = n + to
	}
	if to = min(to, n-1); from > to {
		return 0, 0
	}
	return int(from), int(to) + 1
}
