package lua

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	glua "github.com/yuin/gopher-lua"
)

// directive is one conversion in a format string, such as %-5.2f.
type directive struct {
	flags            string
	width, precision string // decimal digits; precision includes the leading "."
	verb             byte
}

// readDirective parses the directive at the start of s, which is the text after a "%". It also returns the
// number of bytes consumed.
func readDirective(ls *glua.LState, s string) (d directive, n int) {
	span := func(chars string) string {
		part := s[n:]
		part = part[:len(part)-len(strings.TrimLeft(part, chars))]
		n += len(part)
		return part
	}
	if d.flags = span("-+ #0"); len(d.flags) > 5 {
		ls.RaiseError("invalid format (repeated flags)")
	}
	const digits = "0123456789"
	d.width = span(digits)
	if n < len(s) && s[n] == '.' {
		n++
		d.precision = "." + span(digits)
	}
	if len(d.width) > 2 || len(d.precision) > 3 {
		ls.RaiseError("invalid format (width or precision too long)")
	}
	if n < len(s) {
		d.verb = s[n]
		n++
	}
	return d, n
}

func strFormat(r *execution, ls *glua.LState) int {
	format := r.checkString(ls, 1)
	r.chargeBytes(ls, len(format))
	var out strings.Builder
	arg := 1
	for {
		plain, rest, more := strings.Cut(format, "%")
		out.WriteString(plain)
		if !more {
			break
		}
		if strings.HasPrefix(rest, "%") {
			out.WriteByte('%')
			format = rest[1:]
			continue
		}
		d, n := readDirective(ls, rest)
		arg++
		s := r.formatArg(ls, d, arg)
		r.chargeBytes(ls, len(s))
		out.WriteString(s)
		format = rest[n:]
	}
	ls.Push(glua.LString(out.String()))
	return 1
}

// formatArg formats the i-th argument according to d.
func (r *execution) formatArg(ls *glua.LState, d directive, i int) string {
	if strings.IndexByte("uxXo", d.verb) >= 0 { // unsigned conversions ignore the sign flags
		d.flags = strings.NewReplacer("+", "", " ", "").Replace(d.flags)
	}
	spec := "%" + d.flags + d.width + d.precision
	switch d.verb {
	case 'd', 'i':
		return fmt.Sprintf(spec+"d", truncateToInt(float64(ls.CheckNumber(i))))
	case 'u':
		return fmt.Sprintf(spec+"d", uint64(truncateToInt(float64(ls.CheckNumber(i)))))
	case 'c':
		return d.padString(string([]byte{byte(checkInt(ls, i))}))
	case 'x', 'X', 'o':
		return fmt.Sprintf(spec+string(d.verb), uint64(truncateToInt(float64(ls.CheckNumber(i)))))
	case 'e', 'E', 'f', 'g', 'G':
		return d.formatFloat(float64(ls.CheckNumber(i)))
	case 'q':
		return quoteString(r.checkString(ls, i))
	case 's':
		ls.CheckAny(i)
		return d.padString(stringOf(ls.Get(i)))
	}
	ls.RaiseError("invalid option '%%%c' to 'format'", d.verb)
	return ""
}

func (d directive) formatFloat(f float64) string {
	if math.IsInf(f, 0) || math.IsNaN(f) {
		d.precision = ""
		s := formatNumber(f, 14)
		if strings.Contains(d.flags, "+") && !math.Signbit(f) {
			s = "+" + s
		}
		return d.padString(s)
	}
	if d.precision == "" {
		d.precision = ".6"
	}
	return fmt.Sprintf("%"+d.flags+d.width+d.precision+string(d.verb), f)
}

// padString truncates s to the directive's precision and pads it to the directive's width. Both count bytes,
// not characters.
func (d directive) padString(s string) string {
	if d.precision != "" {
		limit, _ := strconv.Atoi(d.precision[1:])
		s = s[:min(len(s), limit)]
	}
	width, _ := strconv.Atoi(d.width)
	padding := strings.Repeat(" ", max(0, width-len(s)))
	if strings.Contains(d.flags, "-") {
		return s + padding
	}
	return padding + s
}

// quoteString returns s as a Lua string literal, for the %q directive.
func quoteString(s string) string {
	out := []byte{'"'}
	for i := range len(s) {
		switch c := s[i]; c {
		case '"', '\\', '\n':
			out = append(out, '\\', c)
		case '\r':
			out = append(out, `\r`...)
		case 0:
			out = append(out, `\000`...)
		default:
			out = append(out, c)
		}
	}
	return string(append(out, '"'))
}
