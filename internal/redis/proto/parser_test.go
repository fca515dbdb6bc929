package proto

import (
	"fmt"
	"strings"
	"testing"
)

var generousLimits = Limits{Args: 1 << 20, ArgBytes: 1 << 20, CommandBytes: 2 << 20}

// parseInPieces feeds text to a parser in pieces of the given size. It returns each command, rejection or
// protocol error as a string.
func parseInPieces(text string, piece int, within Limits) (got []string) {
	p := Parser{Limits: within}
	p.StartCommand()
	var b []byte
	for {
		done, err := p.Next(b)
		if err != nil {
			return append(got, err.Error())
		}
		if !done {
			if text == "" {
				return got
			}
			n := min(piece, len(text))
			b, text = append(b, text[:n]...), text[n:]
			continue
		}
		if p.Rejection != nil {
			got = append(got, p.Rejection.Error())
		} else {
			var words []string
			for _, at := range p.Spans {
				words = append(words, fmt.Sprintf("%q", b[at.From:at.To]))
			}
			got = append(got, strings.Join(words, " "))
		}
		p.StartCommand()
		used := p.Consumed()
		b = b[used:]
		p.Shift(used)
	}
}

func TestParser(t *testing.T) {
	few := Limits{Args: 3, ArgBytes: 4, CommandBytes: 6}
	for _, tt := range []struct {
		name, text string
		within     Limits
		want       []string
	}{
		{"two commands", "*2\r\n$3\r\nGET\r\n$1\r\na\r\n*1\r\n$4\r\nPING\r\n", generousLimits, []string{`"GET" "a"`, `"PING"`}},
		{"binary argument", "*1\r\n$4\r\n\r\n\x00*\r\n", generousLimits, []string{`"\r\n\x00*"`}},
		{"empty commands", "*0\r\n*-1\r\n\r\n*1\r\n$0\r\n\r\n", generousLimits, []string{`""`}},
		{"inline commands", "set a \"b c\" 'd'\r\n  PING  \n", generousLimits, []string{`"set" "a" "b c" "d"`, `"PING"`}},
		{"unbalanced quotes", "set a \"b\r\n", generousLimits, []string{"Protocol error: unbalanced quotes in request"}},
		{"an endless line", strings.Repeat("a", maxLine+2), generousLimits, []string{"Protocol error: too big a request line"}},
		{"no length", "*x\r\n", generousLimits, []string{"Protocol error: invalid multibulk length"}},
		{"a huge count", "*9223372036854775807\r\n", generousLimits, []string{"Protocol error: invalid multibulk length"}},
		{"many arguments", "*1048577\r\n", generousLimits, []string{"Protocol error: invalid multibulk length"}},
		{"a huge length", "*1\r\n$9223372036854775807\r\n", generousLimits, []string{"Protocol error: invalid bulk length"}},
		{"a negative length", "*1\r\n$-1\r\n", generousLimits, []string{"Protocol error: invalid bulk length"}},
		{"no argument", "*1\r\n:1\r\n", generousLimits, []string{"Protocol error: expected '$', got ':'"}},
		{
			"longer than its length", "*1\r\n$1\r\nabc\r\n", generousLimits,
			[]string{"Protocol error: an argument is longer than its declared length"},
		},
		{
			"too long an argument", "*2\r\n$3\r\nGET\r\n$5\r\nabcde\r\n*1\r\n$4\r\nPING\r\n", few,
			[]string{"ERR an argument may have at most 4 bytes, and a command 6: split the value over several keys, " +
				"or raise max-value or redis-memory", `"PING"`},
		},
		{
			"too many arguments", "*4\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n$1\r\nd\r\n*1\r\n$4\r\nPING\r\n", few,
			[]string{"ERR too many arguments: at most 3 are allowed, but the command has 4", `"PING"`},
		},
	} {
		for _, piece := range []int{1, 2, 7, 1 << 20} {
			if got := parseInPieces(tt.text, piece, tt.within); !equalStrings(got, tt.want) {
				t.Errorf("%s, in pieces of %d: %q, want %q", tt.name, piece, got, tt.want)
			}
		}
	}
}

func equalStrings(a, b []string) bool { return fmt.Sprint(len(a), a) == fmt.Sprint(len(b), b) }

// FuzzParser checks that the parser does not panic, and finds the same commands however the input is split.
func FuzzParser(f *testing.F) {
	f.Add([]byte("*2\r\n$3\r\nGET\r\n$1\r\na\r\nPING\r\n"), 3)
	f.Add([]byte("*2\r\n$30\r\nGET\r\n$1\r\na\r\n"), 1)
	f.Fuzz(func(t *testing.T, text []byte, piece int) {
		whole := parseInPieces(string(text), len(text)+1, generousLimits)
		if parts := parseInPieces(string(text), max(1, piece), generousLimits); !equalStrings(whole, parts) {
			t.Errorf("parsed at once: %q; parsed in pieces: %q", whole, parts)
		}
	})
}

func TestParserDoesNotAllocate(t *testing.T) {
	b := []byte("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$4\r\nmilk\r\n")
	p := Parser{Limits: generousLimits}
	n := testing.AllocsPerRun(100, func() {
		p.Pos = 0
		p.StartCommand()
		if done, err := p.Next(b); !done || err != nil {
			t.Fatal(done, err)
		}
	})
	if n != 0 {
		t.Errorf("parsing a command made %v allocations, want 0", n)
	}
}
