package rowfile

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

const (
	byteOrderMark = "\ufeff"
	// headBytes is how much of the input is inspected to detect its format and to find a CSV header.
	headBytes = 256 << 10
)

// otherFormats lists the signatures of files that users may try to import, each with its remedy.
var otherFormats = []struct{ signature, description string }{
	{"REDIS00", "a Redis RDB file: load it into a Redis server, and run starling import redis://HOST:PORT"},
	{"VALKEY0", "a Valkey RDB file: load it into a Valkey server, and run starling import redis://HOST:PORT"},
	{"PK\x03\x04", "a spreadsheet or a ZIP archive: save it as CSV, or unpack it"},
	{"\xd0\xcf\x11\xe0", "a spreadsheet: save it as CSV"},
	{"PAR1\x15", "a Parquet file: convert it to CSV or JSON Lines"},
	{"SQLite format 3\x00", "an SQLite database: pipe the output of sqlite3 -json into starling import -"},
	{"\x28\xb5\x2f\xfd", "compressed with zstd: pipe the output of zstdcat into starling import -"},
	{"\xfd7zXZ", "compressed with xz: pipe the output of xzcat into starling import -"},
	{"BZh91AY", "compressed with bzip2: pipe the output of bzcat into starling import -"},
}

// OpenText returns the text in a file as UTF-8. It decompresses gzip. A byte order mark overrides the given encoding.
func OpenText(file io.Reader, isWindows1252 bool) (*bufio.Reader, error) {
	in, head, err := peekHead(file)
	if err == nil && bytes.HasPrefix(head, []byte("\x1f\x8b")) {
		var unzipped *gzip.Reader
		if unzipped, err = gzip.NewReader(in); err != nil {
			return nil, explainGzipError(err)
		}
		in, head, err = peekHead(gzipReader{unzipped})
	}
	if err != nil {
		return nil, err
	}
	for _, f := range otherFormats {
		if bytes.HasPrefix(head, []byte(f.signature)) {
			return nil, errors.New("the input is " + f.description)
		}
	}
	decoder := transform.Transformer(transform.Nop) // the UTF-8 decoder would replace invalid bytes, which must be errors
	if isWindows1252 {
		if isMultibyteUTF8(head) {
			return nil, errors.New("the input is UTF-8, and not Windows-1252: remove --encoding")
		}
		decoder = charmap.Windows1252.NewDecoder()
	}
	in, head, err = peekHead(transform.NewReader(in, unicode.BOMOverride(decoder)))
	if line, _, _ := bytes.Cut(head, []byte("\n")); bytes.IndexByte(line, 0) >= 0 {
		return nil, errors.New("line 1: the input is not UTF-8 text: unpack it if it is an archive, or save it as UTF-8")
	}
	return in, err
}

func isMultibyteUTF8(head []byte) bool {
	if len(head) == headBytes { // the last character may be incomplete
		head = bytes.TrimRight(head, string(utf8.RuneError))
	}
	return utf8.Valid(head) && utf8.RuneCount(head) < len(head)
}

// peekHead buffers r, and returns the beginning of its data without consuming it.
func peekHead(r io.Reader) (in *bufio.Reader, head []byte, err error) {
	in = bufio.NewReaderSize(r, headBytes)
	if head, err = in.Peek(headBytes); errors.Is(err, io.EOF) {
		// Do not read r again, because a terminal would wait for more input.
		return bufio.NewReaderSize(bytes.NewReader(head), headBytes), head, nil
	}
	return in, head, err
}

// gzipReader adds the cause and the remedy to the errors of decompression.
type gzipReader struct{ in *gzip.Reader }

func (r gzipReader) Read(p []byte) (int, error) {
	n, err := r.in.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		err = explainGzipError(err)
	}
	return n, err
}

func explainGzipError(err error) error {
	return fmt.Errorf("the gzip data is truncated or damaged (%w): copy or compress the file again", err)
}
