package linescan

import (
	"io"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
)

func TestLinesDoNotDependOnReads(t *testing.T) {
	want := []string{"a\n", "\n", strings.Repeat("b", 10_000) + "\r", "c\n", "last"}
	for _, wrap := range []func(io.Reader) io.Reader{iotest.OneByteReader, iotest.HalfReader, iotest.DataErrReader} {
		var got []string
		lines := New(wrap(strings.NewReader(strings.Join(want, ""))), "\r\n", 1<<20)
		for lines.Scan() {
			got = append(got, lines.Text())
		}
		if !slices.Equal(got, want) || lines.Err() != nil {
			t.Errorf("got %.20q, %v", got, lines.Err())
		}
	}
}

func TestBytesAreSearchedOnce(t *testing.T) {
	split := splitAfter("\n")
	if n, _, _ := split([]byte("abc"), false); n != 0 {
		t.Fatalf("an incomplete line has %d bytes", n)
	}
	// Only a second search of the first three bytes could find the first line break.
	if n, _, _ := split([]byte("a\ncd\n"), false); n != 5 {
		t.Errorf("the line has %d bytes, want 5", n)
	}
}
