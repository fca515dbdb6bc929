package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/node"
)

// Env is what a command touches outside of itself.
type Env struct {
	Stdin          io.Reader
	Stdout, Stderr io.Writer
	IsTerminal     bool // stderr is one
	Now            func() time.Time
	Getenv         func(string) string
	StartNode      func(context.Context, node.Config, *zap.Logger) (RunningNode, error)
}

// RunningNode is a node that was started.
type RunningNode interface {
	// Pending returns what the node is waiting for before it can serve requests and has its own data.
	Pending() []string
	// Wait returns when the node has ended, with what ended it.
	Wait() error
	Close() error
	// Rejoin returns nil if a node that failed so can be started again, in the
	// place of the member whose disk was lost.
	Rejoin(failed error) error
}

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

func PrintPage(w io.Writer, fill func(*Page)) error {
	var p Page
	fill(&p)
	table := tabwriter.NewWriter(w, 0, 8, 2, ' ', 0)
	_, err := io.WriteString(table, p.Text.String())
	return errors.Join(err, table.Flush())
}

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

// Printf prints to a person. If nobody reads it, there is nobody to tell.
func Printf(w io.Writer, format string, args ...any) {
	_, _ = fmt.Fprintf(w, format, args...)
}
