package base

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"sync"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/schollz/progressbar/v3"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

// OutputFlags is the flag that chooses between output for people and for programs.
type OutputFlags struct {
	Output string `enum:"table,json" default:"table" short:"o" help:"Print a table for people, or json."`
}

func (p OutputFlags) IsJSON() bool { return p.Output == "json" }

// Print writes v as one line of JSON, or what fill puts on a page.
func (p OutputFlags) Print(w io.Writer, v any, fill func(*Page)) error {
	if p.IsJSON() {
		return json.NewEncoder(w).Encode(v)
	}
	return PrintPage(w, fill)
}

// Page gathers what is printed for people.
type Page struct{ Text strings.Builder }

// AddRow adds a row. Cells of neighbouring rows are aligned.
func (p *Page) AddRow(cells ...any) {
	for i, c := range cells {
		if i > 0 {
			p.Text.WriteByte('\t')
		}
		fmt.Fprint(&p.Text, c)
	}
	p.Text.WriteByte('\n')
}

// Linef adds a line that is no row.
func (p *Page) Linef(format string, args ...any) {
	fmt.Fprintf(&p.Text, format+"\n", args...)
}

func PrintPage(w io.Writer, fill func(*Page)) error {
	var p Page
	fill(&p)
	table := tabwriter.NewWriter(w, 0, 8, 2, ' ', 0)
	_, err := io.WriteString(table, p.Text.String())
	return errors.Join(err, table.Flush())
}

// Printf prints to a person. If nobody reads it, there is nobody to tell.
func Printf(w io.Writer, format string, args ...any) {
	_, _ = fmt.Fprintf(w, format, args...)
}

// Failure is a file that could not be handled.
type Failure struct {
	Key   string `json:"key"`
	Error string `json:"error"`
}

// MaxListed bounds the failures in a table.
const MaxListed = 20

func PrintFailures(p *Page, failures []Failure) {
	for i, f := range failures {
		if i == MaxListed {
			p.Linef("and %d more: -o json lists all", len(failures)-MaxListed)
			return
		}
		p.Linef("failed: %s: %s", f.Key, f.Error)
	}
}

// encodedByte is what percent-encoded names have, and no others that are printed.
var encodedByte = regexp.MustCompile(`%[0-9A-Fa-f]{2}`)

// Printable is the name of a key as a terminal can take it: different names look different.
func Printable(name string) string {
	if kv.Key.String(kv.Key{Name: name}) == "/"+name && !encodedByte.MatchString(name) {
		return name
	}
	return client.Escape(name)
}

// CompareNames orders n2 before n10.
func CompareNames(a, b string) int {
	return cmp.Or(cmp.Compare(len(a), len(b)), cmp.Compare(a, b))
}

// Confirm asks a person and reports whether the answer was yes.
func Confirm(env *Env, question string) bool {
	Printf(env.Stderr, "%s [y/N] ", question)
	response, _ := bufio.NewReader(env.Stdin).ReadString('\n') // no answer is a no
	switch strings.ToLower(strings.TrimSpace(response)) {
	case "y", "yes":
		return true
	}
	return false
}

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
