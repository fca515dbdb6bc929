package datacmd

import (
	"bufio"
	"bytes"
	"cmp"
	"fmt"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/jsontext"
)

// pagePrinter prints keys or the items of a collection, and holds only one page of them at a time.
type pagePrinter[T any] struct {
	base.OutputFlags

	loadPage   func(client.Span) (client.Page[T], error)
	formatLine func(T) string
	toJSON     func(T) any
	// jsonHead begins the JSON output, up to the array of the rows. The default is {"items":.
	jsonHead string
	// jsonTail, if not nil, returns the fields that follow the array, each preceded by a comma.
	jsonTail func() ([]byte, error)
}

// printRange prints the rows of span. If its limit ends the output, the cursor of the remaining rows goes to standard error, or to the
// JSON field "next". After an error, the JSON output is incomplete, so that no parser takes it for all rows.
func (p pagePrinter[T]) printRange(env *base.Env, span client.Span) error {
	out, isLimited := bufio.NewWriter(env.Stdout), span.Limit > 0 // Flush reports the errors of all writes
	for rows, isFirst := 0, true; isFirst || (span.After != "" && (!isLimited || span.Limit > 0)); isFirst = false {
		page, err := p.loadPage(span)
		if err != nil {
			return err
		}
		if isFirst && p.IsJSON() {
			_, _ = out.WriteString(cmp.Or(p.jsonHead, `{"items":`) + "[")
		}
		if err := p.printPage(out, page.Items, rows == 0); err != nil {
			return err
		}
		if rows, span.After = rows+len(page.Items), page.Next; isLimited {
			span.Limit -= len(page.Items)
		}
	}
	return p.printEnd(env, span.After)
}

func (p pagePrinter[T]) printPage(out *bufio.Writer, rows []T, isStart bool) error {
	for i, row := range rows {
		if !p.IsJSON() {
			_, _ = fmt.Fprintln(out, p.formatLine(row))
			continue
		}
		text, err := encodeJSON(p.OutputFlags, p.toJSON(row))
		if err != nil {
			return err
		}
		if i > 0 || !isStart {
			_ = out.WriteByte(',')
		}
		_, _ = out.Write(text)
	}
	return out.Flush()
}

func (p pagePrinter[T]) printEnd(env *base.Env, next string) error {
	if !p.IsJSON() {
		if next != "" {
			base.Printf(env.Stderr, "more may follow: continue with --after=%s\n", base.ShellQuote(next))
		}
		return nil
	}
	var tail, cursor []byte
	var err error
	if p.jsonTail != nil {
		tail, err = p.jsonTail()
	}
	if err == nil && next != "" {
		cursor, err = encodeJSON(p.OutputFlags, jsontext.Text(next))
		tail = append(append(tail, `,"next":`...), cursor...)
	}
	if err == nil {
		_, err = fmt.Fprintf(env.Stdout, "]%s}\n", tail)
	}
	return err
}

// encodeJSON returns v as the JSON output of a command has it, without the line's end.
func encodeJSON(flags base.OutputFlags, v any) ([]byte, error) {
	var text bytes.Buffer
	err := flags.Print(&text, v, nil)
	return bytes.TrimSuffix(text.Bytes(), []byte("\n")), err
}
