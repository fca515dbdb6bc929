package lua

import (
	"strings"

	glua "github.com/yuin/gopher-lua"
)

// The patterns of Lua. The interpreter's own matcher cannot be ended while it tries: a
// pattern such as (.-)(.-)(.-)x takes days for a text of some kilobytes. This one counts
// what it does as instructions.

const (
	maxCaptures = 32
	maxTries    = 200 // of matches within matches
	unfinished  = -1
	position    = -2
)

type matcher struct {
	*run

	ls       *glua.LState
	src, pat string
	level    int // of captures
	capture  [maxCaptures]struct{ at, length int }
	depth    int
}

// match returns where a match ends that begins at s, -1 if there is none. p is where the
// rest of the pattern begins.
func (m *matcher) match(s, p int) int {
	if m.depth++; m.depth > maxTries {
		m.ls.RaiseError("pattern too complex")
	}
	defer func() { m.depth-- }()
	for over := false; !over; {
		m.spend(m.ls, 1)
		s, p, over = m.step(s, p)
	}
	return s
}

// step matches the next item of the pattern, and returns where both go on; or where the
// whole match ends, if that is over.
func (m *matcher) step(s, p int) (at, next int, over bool) {
	if p == len(m.pat) {
		return s, p, true
	}
	switch c := m.pat[p]; {
	case c == '(':
		return m.open(s, p+1), p, true
	case c == ')':
		return m.closes(s, p+1), p, true
	case c == '$' && p+1 == len(m.pat):
		if s < len(m.src) {
			s = -1
		}
		return s, p, true
	case c == '%' && p+1 < len(m.pat):
		if at, next, ok := m.escaped(s, p+1); ok {
			return at, next, at < 0
		}
	}
	return m.repeated(s, p)
}

// escaped matches what a percent sign begins but a class: ok is false for that.
func (m *matcher) escaped(s, p int) (at, next int, ok bool) {
	switch c := m.pat[p]; {
	case c == 'b':
		return m.balanced(s, p+1), p + 3, true
	case c == 'f':
		end, is := m.frontier(s, p+1)
		if !is {
			s = -1
		}
		return s, end, true
	case '0' <= c && c <= '9':
		return m.again(s, c), p + 1, true
	}
	return 0, 0, false
}

// repeated matches a class as often as the sign behind it says.
func (m *matcher) repeated(s, p int) (at, next int, over bool) {
	end := m.classEnd(p)
	sign := byte(0)
	if end < len(m.pat) {
		sign = m.pat[end]
	}
	is := m.single(s, p, end)
	switch sign {
	case '?':
		if is {
			if to := m.match(s+1, end+1); to >= 0 {
				return to, p, true
			}
		}
		return s, end + 1, false
	case '*':
		return m.most(s, p, end), p, true
	case '-':
		return m.least(s, p, end), p, true
	}
	switch {
	case !is:
		return -1, p, true
	case sign == '+':
		return m.most(s+1, p, end), p, true
	}
	return s + 1, end, false
}

func (m *matcher) classEnd(p int) int {
	c := m.pat[p]
	p++
	if c == '%' {
		if p == len(m.pat) {
			m.ls.RaiseError("malformed pattern (ends with '%%')")
		}
		return p + 1
	}
	if c != '[' {
		return p
	}
	if p < len(m.pat) && m.pat[p] == '^' {
		p++
	}
	for first := true; first || p >= len(m.pat) || m.pat[p] != ']'; first = false {
		if p >= len(m.pat) {
			m.ls.RaiseError("malformed pattern (missing ']')")
		}
		if m.pat[p] == '%' && p+1 < len(m.pat) {
			p++
		}
		p++
	}
	return p + 1
}

// single reports whether the byte at s is of the class from p to end.
func (m *matcher) single(s, p, end int) bool {
	if s >= len(m.src) {
		return false
	}
	c := m.src[s]
	switch m.pat[p] {
	case '.':
		return true
	case '%':
		return inClass(c, m.pat[p+1])
	case '[':
		return m.inSet(c, p, end-1)
	}
	return m.pat[p] == c
}

// inSet reports whether c is in the set that begins at p and ends at its bracket.
func (m *matcher) inSet(c byte, p, end int) bool {
	m.spend(m.ls, (end-p)/8)
	in := true
	if m.pat[p+1] == '^' {
		in = false
		p++
	}
	for p++; p < end; p++ {
		switch {
		case m.pat[p] == '%' && p+1 < end:
			p++
			if inClass(c, m.pat[p]) {
				return in
			}
		case p+2 < end && m.pat[p+1] == '-':
			if m.pat[p] <= c && c <= m.pat[p+2] {
				return in
			}
			p += 2
		case m.pat[p] == c:
			return in
		}
	}
	return !in
}

// classes are those that a letter names, in lower case.
var classes = map[byte]func(c byte) bool{
	'a': isLetter,
	'c': func(c byte) bool { return c < ' ' || c == 127 },
	'd': isDigit,
	'l': func(c byte) bool { return 'a' <= c && c <= 'z' },
	'p': func(c byte) bool { return c > ' ' && c < 127 && !isLetter(c) && !isDigit(c) },
	's': func(c byte) bool { return c == ' ' || '\t' <= c && c <= '\r' },
	'u': func(c byte) bool { return 'A' <= c && c <= 'Z' },
	'w': func(c byte) bool { return isLetter(c) || isDigit(c) },
	'x': func(c byte) bool { return isDigit(c) || 'a' <= c|0x20 && c|0x20 <= 'f' },
	'z': func(c byte) bool { return c == 0 },
}

func isLetter(c byte) bool { return 'a' <= c|0x20 && c|0x20 <= 'z' }
func isDigit(c byte) bool  { return '0' <= c && c <= '9' }

// inClass reports whether c is in a class. A capital names all others.
func inClass(c, class byte) bool {
	if is, ok := classes[lowerByte(class)]; ok {
		return is(c) == ('a' <= class)
	}
	return class == c
}

// most tries the class as often as it matches, then less often.
func (m *matcher) most(s, p, end int) int {
	n := 0
	for m.single(s+n, p, end) {
		n++
	}
	m.spend(m.ls, n/8)
	for ; n >= 0; n-- {
		if to := m.match(s+n, end+1); to >= 0 {
			return to
		}
	}
	return -1
}

func (m *matcher) least(s, p, end int) int {
	for {
		if to := m.match(s, end+1); to >= 0 {
			return to
		}
		if !m.single(s, p, end) {
			return -1
		}
		s++
	}
}

// open begins a capture, or notes the position for ().
func (m *matcher) open(s, p int) int {
	kind := unfinished
	if p < len(m.pat) && m.pat[p] == ')' {
		kind, p = position, p+1
	}
	if m.level >= maxCaptures {
		m.ls.RaiseError("too many captures")
	}
	m.capture[m.level].at, m.capture[m.level].length = s, kind
	m.level++
	to := m.match(s, p)
	if to < 0 {
		m.level--
	}
	return to
}

func (m *matcher) closes(s, p int) int {
	l := m.level - 1
	for l >= 0 && m.capture[l].length != unfinished {
		l--
	}
	if l < 0 {
		m.ls.RaiseError("invalid pattern capture")
	}
	m.capture[l].length = s - m.capture[l].at
	to := m.match(s, p)
	if to < 0 {
		m.capture[l].length = unfinished
	}
	return to
}

// balanced matches %bxy.
func (m *matcher) balanced(s, p int) int {
	if p+1 >= len(m.pat) {
		m.ls.RaiseError("unbalanced pattern")
	}
	if s >= len(m.src) || m.src[s] != m.pat[p] {
		return -1
	}
	m.spend(m.ls, (len(m.src)-s)/8)
	for level, i := 1, s+1; i < len(m.src); i++ {
		switch m.src[i] {
		case m.pat[p+1]:
			if level--; level == 0 {
				return i + 1
			}
		case m.pat[p]:
			level++
		}
	}
	return -1
}

// frontier matches %f[set], and returns where the set ends.
func (m *matcher) frontier(s, p int) (end int, ok bool) {
	if p >= len(m.pat) || m.pat[p] != '[' {
		m.ls.RaiseError("missing '[' after '%%f' in pattern")
	}
	end = m.classEnd(p)
	var before, at byte
	if s > 0 {
		before = m.src[s-1]
	}
	if s < len(m.src) {
		at = m.src[s]
	}
	return end, !m.inSet(before, p, end-1) && m.inSet(at, p, end-1)
}

// again matches what a capture has matched before.
func (m *matcher) again(s int, digit byte) int {
	l := int(digit) - '1'
	if l < 0 || l >= m.level || m.capture[l].length < 0 {
		m.ls.RaiseError("invalid capture index")
	}
	was := m.src[m.capture[l].at : m.capture[l].at+m.capture[l].length]
	m.spend(m.ls, len(was)/8)
	if !strings.HasPrefix(m.src[s:], was) {
		return -1
	}
	return s + len(was)
}

// captured returns the i-th capture; the whole match, if there is none.
func (m *matcher) captured(i, from, to int) glua.LValue {
	if i >= m.level {
		if i > 0 {
			m.ls.RaiseError("invalid capture index")
		}
		m.take(m.ls, stringBytes)
		return glua.LString(m.src[from:to])
	}
	c := m.capture[i]
	if c.length == position {
		return glua.LNumber(c.at + 1)
	}
	if c.length == unfinished {
		m.ls.RaiseError("unfinished capture")
	}
	m.take(m.ls, stringBytes)
	return glua.LString(m.src[c.at : c.at+c.length])
}

// stringBytes is what a string takes that shares its bytes with another.
const stringBytes = 16

// push pushes all captures, or the whole match if there are none.
func (m *matcher) push(from, to int) int {
	n := max(m.level, 1)
	for i := range n {
		m.ls.Push(m.captured(i, from, to))
	}
	return n
}

// find looks for the first match from s on.
func (m *matcher) find(s int) (from, to int) {
	p := 0
	anchored := strings.HasPrefix(m.pat, "^")
	if anchored {
		p = 1
	}
	for ; s <= len(m.src); s++ {
		m.level = 0
		if to := m.match(s, p); to >= 0 {
			return s, to
		}
		if anchored {
			break
		}
	}
	return -1, -1
}
