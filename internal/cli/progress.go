package cli

import (
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/schollz/progressbar/v3"
)

// Progress shows how many of a number of things are done: as a bar on a terminal,
// elsewhere as a line now and then. It is safe for concurrent use.
type Progress struct {
	mu       sync.Mutex
	bar      *progressbar.ProgressBar // nil where there is no terminal
	out      io.Writer
	label    string
	unit     string // of what is counted, in the plural
	now      func() time.Time
	total    int
	done     int
	bytes    int64
	lastLine time.Time // when the last line was written
}

const (
	LineInterval = 5 * time.Second
	BarInterval  = 100 * time.Millisecond
)

// NewProgress shows progress towards a total; -1: nobody knows it.
func NewProgress(env *Env, what, unit string, total int) *Progress {
	p := &Progress{out: env.Stderr, label: what, unit: unit, now: env.Now, total: total, lastLine: env.Now()}
	if env.IsTerminal {
		p.bar = progressbar.NewOptions(total,
			progressbar.OptionSetWriter(env.Stderr), progressbar.OptionSetDescription(what), progressbar.OptionShowCount(),
			progressbar.OptionShowIts(), progressbar.OptionSetItsString(unit), progressbar.OptionThrottle(BarInterval),
			progressbar.OptionClearOnFinish())
	}
	return p
}

// AddOne counts one more, of so many bytes.
func (p *Progress) AddOne(bytes int) { p.advance(1, bytes) }

// Add counts some more, of which the bytes do not matter.
func (p *Progress) Add(n int) { p.advance(n, 0) }

func (p *Progress) advance(n, bytes int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done += n
	p.bytes += int64(bytes)
	if p.bar != nil {
		_ = p.bar.Add(n) // a terminal that went away
		return
	}
	if now := p.now(); now.Sub(p.lastLine) >= LineInterval {
		p.lastLine = now
		Printf(p.out, "%s\n", p.formatLine())
	}
}

// formatLine says how far it is. Not everything that is counted has bytes.
func (p *Progress) formatLine() string {
	line := fmt.Sprintf("%s: %s of %s %s", p.label, humanize.Comma(int64(p.done)), humanize.Comma(int64(p.total)), p.unit)
	if p.total < 0 {
		line = fmt.Sprintf("%s: %s %s", p.label, humanize.Comma(int64(p.done)), p.unit)
	}
	if p.bytes == 0 {
		return line
	}
	return line + ", " + humanize.IBytes(uint64(p.bytes))
}

// Close takes the bar away.
func (p *Progress) Close() {
	if p.bar != nil {
		_ = p.bar.Finish() // a terminal that went away
	}
}

// NewWaitReporter returns a function that shows what a command waits for, now and then.
func NewWaitReporter(env *Env) func(what string) {
	var mu sync.Mutex
	var last time.Time
	return func(what string) {
		mu.Lock()
		defer mu.Unlock()
		if now := env.Now(); now.Sub(last) >= LineInterval {
			last = now
			if env.IsTerminal {
				what = clearLine + what // a bar may be there
			}
			Printf(env.Stderr, "%s\n", what)
		}
	}
}

// clearLine empties the line of a terminal.
const clearLine = "\r\x1b[K"
