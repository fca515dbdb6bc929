package base

import (
	"fmt"
	"io"
	"strings"
	"unicode"
	"unicode/utf8"
)

// layoutControls are the control characters that arrange text in lines and columns.
const layoutControls = "\n\t"

// escapeControls replaces everything that a terminal might obey, rather than show, with an escape such as \x1b: control
// characters other than those in kept, changes of the writing direction, and invalid UTF-8. Valid JSON keeps its meaning.
func escapeControls(text, kept string) string {
	var out strings.Builder
	out.Grow(len(text))
	for text != "" {
		r, size := utf8.DecodeRuneInString(text)
		switch isInvalid := r == utf8.RuneError && size == 1; {
		case !isInvalid && !isControl(r), strings.ContainsRune(kept, r):
			out.WriteString(text[:size])
		case isInvalid, r < ' ':
			fmt.Fprintf(&out, `\x%02x`, text[0])
		default:
			fmt.Fprintf(&out, `\u%04x`, r)
		}
		text = text[size:]
	}
	return out.String()
}

func isControl(r rune) bool {
	return unicode.IsControl(r) || r > unicode.MaxLatin1 && unicode.Is(unicode.Bidi_Control, r)
}

// WriteValue writes stored data to standard output. A file or a pipe gets the exact bytes, and a terminal gets text.
func WriteValue(env *Env, data []byte) error {
	_, err := NewTextWriter(env.Stdout, env.IsOutputTerminal).Write(data)
	return err
}

// NewTextWriter returns w, or for a terminal, a writer that escapes control characters. Each write must hold whole characters.
func NewTextWriter(w io.Writer, isTerminal bool) io.Writer {
	if isTerminal {
		return textWriter{w}
	}
	return w
}

type textWriter struct{ terminal io.Writer }

// Write implements [io.Writer].
func (w textWriter) Write(data []byte) (int, error) {
	if _, err := io.WriteString(w.terminal, escapeControls(strings.ReplaceAll(string(data), "\r\n", "\n"), layoutControls)); err != nil {
		return 0, err
	}
	return len(data), nil
}

// ClearLine erases the current line of a terminal.
func ClearLine(terminal io.Writer) {
	_, _ = io.WriteString(terminal, clearLine) // fails only if the terminal is gone
}

const clearLine = "\r\x1b[K"
