package cli

import (
	"bytes"
	"testing"
	"time"
)

// TestWaitReporter: many calls that wait at once do not fill the screen.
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
