package command

import (
	"bytes"
	"math"
	"strings"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/proto"
)

// Key returns the key that the i-th word names.
func (c *Call) Key(i int) kv.Key { return kv.Key{Bucket: c.Bucket(), Name: string(c.Args[i])} }

// Text returns the i-th word.
func (c *Call) Text(i int) string { return string(c.Args[i]) }

// CopyArg returns a copy of the i-th word.
func (c *Call) CopyArg(i int) []byte { return bytes.Clone(c.Args[i]) }

// IsOption reports whether the i-th word is an option, in whatever case.
func (c *Call) IsOption(i int, option string) bool {
	return i < len(c.Args) && len(c.Args[i]) == len(option) && strings.EqualFold(string(c.Args[i]), option)
}

// Int reads the i-th word.
func (c *Call) Int(i int) (int64, error) { return proto.ParseInteger(c.Args[i]) }

// Float reads the i-th word.
func (c *Call) Float(i int) (float64, error) { return proto.ParseFloat(c.Args[i]) }

// FiniteFloat reads the i-th word, which is added to a number.
func (c *Call) FiniteFloat(i int) (float64, error) {
	f, err := c.Float(i)
	if math.IsInf(f, 0) {
		err = proto.ErrInfinite
	}
	return f, err
}

// ParseTimeout reads from a word how long the command waits; zero: for ever. A negative place is counted from
// the last word on.
func (c *Call) ParseTimeout(at int) (time.Time, error) {
	if at < 0 {
		at += len(c.Args)
	}
	seconds, err := c.Float(at)
	return deadlineAfter(math.Ceil(seconds*1000), err, "a float")
}

// ParseTimeoutMillis is until for milliseconds.
func (c *Call) ParseTimeoutMillis(at int) (time.Time, error) {
	ms, err := c.Int(at)
	return deadlineAfter(float64(ms), err, "an integer")
}

func deadlineAfter(ms float64, err error, number string) (end time.Time, _ error) {
	switch {
	case err != nil:
		return end, proto.Errorf("timeout is not %s or out of range", number)
	case ms < 0, ms >= math.MaxInt64: // a Redis takes it for that
		return end, proto.Errorf("timeout is negative")
	case ms == 0, ms > 1e12: // that is 30 years
		return end, nil
	}
	return time.Now().Add(time.Duration(ms) * time.Millisecond), nil
}

// ParseCount reads the third word, which says how many items are meant. Without it that is one,
// which is answered by itself.
func (c *Call) ParseCount() (n int64, single bool, err error) {
	if len(c.Args) == 2 {
		return 1, true, nil
	}
	n, err = c.Int(2)
	return n, false, err
}

const errNotPositive = proto.Error("ERR value is out of range, must be positive")

// ParsePopCount is many for commands that remove items.
func (c *Call) ParsePopCount() (n int64, single bool, err error) {
	if len(c.Args) > 3 {
		return 0, false, proto.ErrSyntax
	}
	if n, single, err = c.ParseCount(); err != nil || n < 0 {
		err = errNotPositive
	}
	return n, single, err
}

// MultiPop is what a command is asked that takes items of the first of several keys that has some.
type MultiPop struct {
	Keys          []kv.Key
	FromSecondEnd bool // it takes them from the end that is named last
	Count         int64
}

// ParseMultiPop reads that from the i-th word on, which says how many keys there are. A word before it is a
// time.
func (c *Call) ParseMultiPop(i int, low, high string) (m MultiPop, err error) {
	n, err := c.Int(i)
	if err != nil || n < 1 {
		return m, proto.Errorf("numkeys should be greater than 0")
	}
	at := i + 1 + int(min(n, int64(len(c.Args))))
	switch {
	case c.IsOption(at, high):
		m.FromSecondEnd = true
	case !c.IsOption(at, low):
		return m, proto.ErrSyntax
	}
	for j := i + 1; j < at; j++ {
		m.Keys = append(m.Keys, c.Key(j))
	}
	m.Count = 1
	switch {
	case len(c.Args) == at+1:
	case len(c.Args) < at+3 || !c.IsOption(at+1, "COUNT"):
		return m, proto.ErrSyntax
	default:
		if m.Count, err = c.Int(at + 2); err != nil || m.Count < 1 {
			return m, proto.Errorf("count should be greater than 0")
		}
		if len(c.Args) > at+3 {
			return m, proto.ErrSyntax
		}
	}
	if i > 1 {
		_, err = c.ParseTimeout(i - 1)
	}
	return m, err
}

// StreamOptionPosition returns the position of an option of XREAD or XREADGROUP, 0 if the command lacks it. It skips the values
// of other options: a consumer may be named "streams".
func StreamOptionPosition(args [][]byte, name string) int {
	for i := 1; i+1 < len(args); i++ {
		switch Lower(args[i]) {
		case name:
			return i
		case "streams":
			return 0
		case "group":
			i += 2
		case "block", "count":
			i++
		}
	}
	return 0
}

// Lower returns a name in lower case. That of a command in capitals or small letters does
// not allocate more than once.
func Lower(name []byte) string {
	if len(name) > maxNameLength {
		return ""
	}
	return strings.ToLower(string(name))
}

func TotalLength(words [][]byte) (n int) {
	for _, word := range words {
		n += len(word)
	}
	return n
}
