package base

import (
	"strings"
	"testing"
)

func TestOutputEscapesControls(t *testing.T) {
	const text, escaped = "é\ufffd\x1b[2J\r\a\x7f\u009b\u202e\xff", "é\ufffd" + `\x1b[2J\x0d\x07\u007f\u009b\u202e\xff`
	var out strings.Builder
	check := func(err error, want string) {
		t.Helper()
		if err != nil || out.String() != want {
			t.Errorf("%q, %v, want %q", out.String(), err, want)
		}
		out.Reset()
	}
	Printf(&out, "%s\t.\n", text)
	check(nil, escaped+"\t.\n")
	check(PrintPage(&out, func(p *Page) { p.Linef("%s", text) }), escaped+"\n")
	check(PrintPage(&out, func(p *Page) { p.AddRow(text, "a\tb\nc") }), escaped+`  a\x09b\x0ac`+"\n")
	check(OutputFlags{Output: "json"}.Print(&out, "é\x1b\x7f\u009b\u202e", nil), `"é\u001b\u007f\u009b\u202e"`+"\n")
	check(WriteValue(&Env{Stdout: &out, IsOutputTerminal: true}, []byte(text+"\r\n\t")), escaped+"\n\t")
	check(WriteValue(&Env{Stdout: &out, IsTerminal: true}, []byte(text+"\r\n\t")), text+"\r\n\t")
}
