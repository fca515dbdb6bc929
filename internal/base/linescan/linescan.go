// Package linescan reads lines that may be many megabytes long.
package linescan

import (
	"bufio"
	"bytes"
	"io"
)

// New returns a scanner for lines of up to maxBytes. Each line includes the byte of breaks that ends it, unless the input ends first.
func New(in io.Reader, breaks string, maxBytes int) *bufio.Scanner {
	lines := bufio.NewScanner(in)
	lines.Buffer(nil, maxBytes)
	lines.Split(splitAfter(breaks))
	return lines
}

// splitAfter returns a split function that searches each byte once. [bufio.ScanLines] searches the whole line again after every read,
// which takes seconds for a line of 16 MiB from a pipe or a decoder.
func splitAfter(breaks string) bufio.SplitFunc {
	searched := 0
	return func(data []byte, atEOF bool) (int, []byte, error) {
		end := len(data)
		if i := bytes.IndexAny(data[searched:], breaks); i >= 0 {
			end = searched + i + 1
		} else if !atEOF || end == 0 {
			searched = end
			return 0, nil, nil
		}
		searched = 0
		return end, data[:end], nil
	}
}
