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

// OutputFlags holds the --output flag, which chooses between a table for people and JSON for programs.
type OutputFlags struct {
	Output string `group:"output" enum:"table,json" default:"table" short:"o" help:"Output format: table or json."`
}

// IsJSON reports whether the user chose JSON output.
func (p OutputFlags) IsJSON() bool { return p.Output == "json" }

// Print writes v as one line of JSON if JSON output was chosen. Otherwise it calls fill to build
// human-readable output, and writes that.
func (p OutputFlags) Print(w io.Writer, v any, fill func(*Page)) error {
	if p.IsJSON() {
		line, err := json.Marshal(v)
		if err == nil {
			_, err = fmt.Fprintln(w, escapeControls(string(line), ""))
		}
		return err
	}
	return PrintPage(w, fill)
}

// Page collects human-readable output, so that its table columns can be aligned. It escapes control characters.
type Page struct{ Text strings.Builder }

// AddRow adds a table row. The cells of adjacent rows are aligned in columns.
func (p *Page) AddRow(cells ...any) {
	for i, c := range cells {
		if i > 0 {
			p.Text.WriteByte('\t')
		}
		p.Text.WriteString(escapeControls(fmt.Sprint(c), ""))
	}
	p.Text.WriteByte('\n')
}

// Linef adds a formatted line of text that is not part of a table.
func (p *Page) Linef(format string, args ...any) {
	fmt.Fprintf(&p.Text, format+"\n", args...)
}

// PrintPage calls fill to build a [Page], and writes it to w with aligned table columns.
func PrintPage(w io.Writer, fill func(*Page)) error {
	var p Page
	fill(&p)
	table := tabwriter.NewWriter(w, 0, 8, 2, ' ', 0)
	_, err := io.WriteString(table, escapeControls(p.Text.String(), layoutControls))
	return errors.Join(err, table.Flush())
}

// Printf writes a message for the user, with control characters escaped. It ignores write errors, because there is nowhere to
// report them.
func Printf(w io.Writer, format string, args ...any) {
	_, _ = io.WriteString(w, escapeControls(fmt.Sprintf(format, args...), layoutControls))
}

// Failure names a key that a bulk command could not process, and the reason.
type Failure struct {
	Key   string `json:"key"`
	Error string `json:"error"`
}

// MaxListed is the maximum number of keys or failures in human-readable output. JSON output lists all of
// them.
const MaxListed = 20

// PrintFailures adds a line for each failure to the page, up to MaxListed of them.
func PrintFailures(p *Page, failures []Failure) {
	for i, f := range failures {
		if i == MaxListed {
			p.Linef("and %d more: -o json lists all", len(failures)-MaxListed)
			return
		}
		p.Linef("failed: %s: %s", f.Key, f.Error)
	}
}

// encodedByte matches a percent-encoded byte, such as %2F.
var encodedByte = regexp.MustCompile(`%[0-9A-Fa-f]{2}`)

// Printable returns a name in a form that is safe to print on a terminal. It percent-encodes a name that is
// unprintable or already looks percent-encoded, so that different names never print the same.
func Printable(name string) string {
	if kv.Key.String(kv.Key{Name: name}) == "/"+name && !encodedByte.MatchString(name) {
		return name
	}
	return client.Escape(name)
}

// CompareNames orders node names by length and then alphabetically, so that n2 comes before n10.
func CompareNames(a, b string) int {
	return cmp.Or(cmp.Compare(len(a), len(b)), cmp.Compare(a, b))
}

// Confirm asks the user a yes-or-no question, and reports whether the answer was yes.
func Confirm(env *Env, question string) bool {
	Printf(env.Stderr, "%s [y/N] ", question)
	answer, _ := bufio.NewReader(env.Stdin).ReadString('\n') // a failed read counts as a no
	switch strings.ToLower(strings.TrimSpace(answer)) {
	case "y", "yes":
		return true
	}
	return false
}

// RequireConfirmation asks a question on the terminal unless yes, the flag --yes, is set. It fails if the answer is no.
func RequireConfirmation(env *Env, yes bool, question string) error {
	switch {
	case yes:
		return nil
	case !env.IsTerminal:
		return Usagef("there is no terminal to ask for confirmation: add --yes")
	case !Confirm(env, question):
		return errors.New("cancelled: nothing was changed")
	}
	return nil
}

// Progress shows how much of a task is done: as a bar on a terminal, and otherwise as an occasional line. It
// is safe for concurrent use.
type Progress struct {
	mu       sync.Mutex
	bar      *progressbar.ProgressBar // nil if standard error is not a terminal
	out      io.Writer
	label    string
	unit     string // plural noun for the things being counted
	now      func() time.Time
	total    int
	done     int
	bytes    int64
	lastLine time.Time // when the last progress line was printed
}

const (
	// LineInterval is the time between two progress lines when there is no terminal.
	LineInterval = 5 * time.Second
	// BarInterval is the shortest time between two redraws of a progress bar.
	BarInterval = 100 * time.Millisecond
)

// NewProgress starts showing progress towards total, which is -1 if unknown. The caller must call Close.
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

// AddOne counts one more finished item of the given size in bytes.
func (p *Progress) AddOne(bytes int) { p.advance(1, bytes) }

// Add counts n more finished items without a size.
func (p *Progress) Add(n int) { p.advance(n, 0) }

func (p *Progress) advance(n, bytes int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done += n
	p.bytes += int64(bytes)
	if p.bar != nil {
		_ = p.bar.Add(n) // fails only if the terminal is gone
		return
	}
	if now := p.now(); now.Sub(p.lastLine) >= LineInterval {
		p.lastLine = now
		Printf(p.out, "%s\n", p.formatLine())
	}
}

// formatLine returns the progress line. It includes a size only if any bytes were counted.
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

// Close removes the progress bar from the terminal.
func (p *Progress) Close() {
	if p.bar != nil {
		_ = p.bar.Finish() // fails only if the terminal is gone
	}
}

// NewWaitReporter returns a function that prints why a command is waiting, at most once per LineInterval.
func NewWaitReporter(env *Env) func(what string) {
	var mu sync.Mutex
	var last time.Time
	return func(what string) {
		mu.Lock()
		defer mu.Unlock()
		if now := env.Now(); now.Sub(last) >= LineInterval {
			last = now
			if env.IsTerminal {
				ClearLine(env.Stderr) // overwrite the progress bar, if there is one
			}
			Printf(env.Stderr, "%s\n", what)
		}
	}
}
