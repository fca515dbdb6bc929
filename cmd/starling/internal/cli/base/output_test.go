package base

import (
	"bytes"
	"testing"
	"time"
)

// The reporter prints at most one line per interval, however often it is called.
func TestWaitReporter(t *testing.T) {
	for terminal, want := range map[bool]string{false: "first\nlater\n", true: clearLine + "first\n" + clearLine + "later\n"} {
		var out bytes.Buffer
		now := time.Unix(0, 0)
		show := NewWaitReporter(&Env{Stderr: &out, IsTerminal: terminal, Now: func() time.Time { return now }})
		show("first")
		show("second")
		now = now.Add(LineInterval)
		show("later")
		if out.String() != want {
			t.Errorf("%q, want %q", out.String(), want)
		}
	}
}

// A progress line includes a size only if bytes were counted.
func TestProgressLines(t *testing.T) {
	for _, c := range []struct {
		bytes int
		want  string
	}{{0, "x: 2 of 1,000 things"}, {512, "x: 2 of 1,000 things, 1.0 KiB"}} {
		p := NewProgress(&Env{Now: time.Now}, "x", "things", 1000)
		p.AddOne(c.bytes)
		p.AddOne(c.bytes)
		if got := p.formatLine(); got != c.want {
			t.Errorf("%q, want %q", got, c.want)
		}
	}
}
