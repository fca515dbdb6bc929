package rowfile

import (
	"bufio"
	"bytes"
	"cmp"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"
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

// OpenText returns the text in a file. It decompresses gzip, converts UTF-16 or Windows-1252 to UTF-8 and the line
// endings of classic Mac OS to line feeds, and removes a byte order mark.
func OpenText(file io.Reader, isWindows1252 bool) (*bufio.Reader, error) {
	in, head, err := peekHead(file)
	if err == nil && bytes.HasPrefix(head, []byte("\x1f\x8b")) {
		var unzipped *gzip.Reader
		if unzipped, err = gzip.NewReader(in); err != nil {
			return nil, explainGzipError(err)
		}
		in, head, err = peekHead(gzipReader{unzipped})
	}
	if err == nil {
		in, head, err = convertToUTF8(in, head, isWindows1252)
	}
	if err != nil {
		return nil, err
	}
	usesCR := bytes.Contains(head, []byte("\r")) && !bytes.Contains(head, []byte("\n"))
	if bytes.HasPrefix(head, []byte(byteOrderMark)) {
		_, _ = in.Discard(len(byteOrderMark)) // cannot fail, because these bytes are buffered
	}
	if usesCR {
		in, _, err = peekHead(crReader{in})
	}
	return in, err
}

// convertToUTF8 decodes in, which begins with head, and returns the result like peekHead.
func convertToUTF8(in *bufio.Reader, head []byte, isWindows1252 bool) (_ *bufio.Reader, _ []byte, err error) {
	isUTF16 := bytes.HasPrefix(head, []byte("\xff\xfe")) || bytes.HasPrefix(head, []byte("\xfe\xff"))
	if isUTF16 {
		in, head, err = peekHead(unicode.UTF16(unicode.LittleEndian, unicode.ExpectBOM).NewDecoder().Reader(in))
	}
	if err = cmp.Or(err, checkIsText(head)); err != nil || !isWindows1252 {
		return in, head, err
	}
	if len(head) == headBytes { // the last character may be incomplete
		head = bytes.TrimRight(head, string(utf8.RuneError))
	}
	if isUTF16 || (utf8.Valid(head) && utf8.RuneCount(head) < len(head)) {
		return nil, nil, errors.New("the input is UTF-8 or UTF-16, and not Windows-1252: remove --encoding")
	}
	return peekHead(charmap.Windows1252.NewDecoder().Reader(in))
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

func checkIsText(head []byte) error {
	for _, f := range otherFormats {
		if bytes.HasPrefix(head, []byte(f.signature)) {
			return errors.New("the input is " + f.description)
		}
	}
	if line, _, _ := bytes.Cut(head, []byte("\n")); bytes.IndexByte(line, 0) >= 0 {
		return errors.New("line 1: the input is not UTF-8 text: unpack it if it is an archive, or save it as UTF-8")
	}
	return nil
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

// crReader replaces each carriage return with a line feed.
type crReader struct{ in io.Reader }

func (r crReader) Read(p []byte) (int, error) {
	n, err := r.in.Read(p)
	for i, c := range p[:n] {
		if c == '\r' {
			p[i] = '\n'
		}
	}
	return n, err
}
