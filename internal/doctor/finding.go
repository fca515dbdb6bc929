// Package doctor concludes from what the nodes of a cluster tell whether it is well, and says what
// to do about what is not. It asks nobody itself: commands and nodes do that, each in its way.
package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
)

// Level says how bad a finding is.
type Level uint8

// The levels.
const (
	OK   Level = iota
	Warn       // all requests are served, and somebody has to see to it
	Fail       // a node or some requests fail
)

// String returns the level as it is printed.
func (l Level) String() string { return [...]string{"ok", "WARN", "FAIL"}[l] }

// MarshalText implements [encoding.TextMarshaler].
func (l Level) MarshalText() ([]byte, error) { return []byte(l.String()), nil }

// Finding is one thing that is so.
type Finding struct {
	Level  Level  `json:"level"`
	Text   string `json:"text"`
	Remedy string `json:"remedy,omitempty"`  // what to do or to type
	Row    Row    `json:"runbook,omitempty"` // that tells more
}

// String returns the finding as one line.
func (f Finding) String() string {
	line := fmt.Sprintf("%-4s  %s", f.Level, f.Text)
	if f.Remedy != "" {
		line += ": " + f.Remedy
	}
	return line
}

// Sort puts the worst findings first.
func Sort(all []Finding) {
	slices.SortStableFunc(all, func(a, b Finding) int {
		return cmp.Or(cmp.Compare(b.Level, a.Level), cmp.Compare(slices.Index(Rows, a.Row), slices.Index(Rows, b.Row)))
	})
}

// Lasting says for how long something goes on.
func Lasting(d time.Duration) string {
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%d s", int(d.Seconds()))
	case d < time.Hour:
		return fmt.Sprintf("%d min", int(d.Minutes()))
	case d < 48*time.Hour:
		return fmt.Sprintf("%d h", int(d.Hours()))
	default:
		return fmt.Sprintf("%d days", int(d.Hours()/24))
	}
}

// millis is a short time in milliseconds.
func millis(d time.Duration) string {
	return humanize.FtoaWithDigits(float64(d)/float64(time.Millisecond), 1) + " ms"
}

// seconds is a number of seconds as nodes tell it.
func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }
