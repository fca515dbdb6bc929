package httpd

import (
	"bufio"
	"bytes"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/valyala/fasthttp"
	"pgregory.net/rapid"
)

func TestParseHead(t *testing.T) {
	for _, c := range []struct {
		name, head string
		want       requestHead
	}{
		{"get", "GET /kv/b/k HTTP/1.1\r\nHost: a\r\n\r\n", requestHead{}},
		{"length", "PUT /kv/b/k HTTP/1.1\r\nHost: a\r\nContent-Length: 12\r\n\r\n", requestHead{hasFraming: true, length: 12}},
		{"leading zeros", "PUT / HTTP/1.1\r\nHost: a\r\ncontent-length: 007\r\n\r\n", requestHead{hasFraming: true, length: 7}},
		{"chunks", "PUT / HTTP/1.1\r\nhost: a\r\nTRANSFER-ENCODING: \tChunked \r\n\r\n", requestHead{hasFraming: true, length: ChunkedLength}},
		{"close", "GET / HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, Close\r\n\r\n", requestHead{closeAfter: true}},
		{"close in either of two", "GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nConnection: te\r\n\r\n", requestHead{closeAfter: true}},
		{"HTTP/1.0", "GET / HTTP/1.0\r\n\r\n", requestHead{http10: true, closeAfter: true}},
		{"HTTP/1.0 with keep-alive", "GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", requestHead{http10: true, closeAfter: true}},
		{
			"expect", "PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nExpect: 100-Continue\r\n\r\n",
			requestHead{hasFraming: true, length: 1, expectsContinue: true},
		},
		{"expect without a body", "PUT / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\n\r\n", requestHead{}},
		{"high bytes", "GET /kv/b/\xff HTTP/1.1\r\nHost: a\r\nX: \xff\r\n\r\n", requestHead{}},
		{"empty host", "GET / HTTP/1.1\r\nHost:\r\n\r\n", requestHead{emptyHost: true}},
		{"empty value", "GET / HTTP/1.1\r\nHost: a\r\nX:\r\n\r\n", requestHead{}},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := parseHead([]byte(c.head))
			if err != nil || got != c.want {
				t.Errorf("got %+v, %v, want %+v", got, err, c.want)
			}
		})
	}
}

// However a request's headers are split into pieces, the scanner must report the same length, and only once
// all have arrived.
func TestHeadScanner(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		lines := rapid.SliceOfN(rapid.StringMatching(`[A-Z][a-z: ]{0,9}`), 1, 9).Draw(t, "lines")
		head := []byte(strings.Join(lines, "\r\n") + "\r\n\r\n")
		all := slices.Concat(head, []byte("GET / HTTP/1.1\r\n\r\n"))
		var scan headScanner
		for n := 0; n <= len(all); n += rapid.IntRange(1, 5).Draw(t, "step") {
			end, err := scan.findEnd(all[:n])
			switch {
			case err != nil:
				t.Fatal(err)
			case end == 0 && n >= len(head):
				t.Fatalf("end of %q not found in %d bytes", head, n)
			case end > 0:
				if end != len(head) {
					t.Fatalf("end of %q at %d", head, end)
				}
				return
			}
		}
	})
}

func TestHeadScannerRefuses(t *testing.T) {
	for name, head := range map[string]string{
		"lower case":                 "get / HTTP/1.1\r\n",
		"TLS":                        "\x16\x03\x01",
		"empty line first":           "\r\nGET / HTTP/1.1\r\n\r\n",
		"bare line feed":             "GET / HTTP/1.1\n",
		"bare line feed in a header": "GET / HTTP/1.1\r\nHost: a\nX: y\r\n\r\n",
		"too many lines":             "GET / HTTP/1.1\r\n" + strings.Repeat("X: y\r\n", maxHeadLines) + "\r\n",
	} {
		var scan headScanner
		if _, err := scan.findEnd([]byte(head)); err == nil {
			t.Errorf("%s: %.40q was accepted", name, head)
		}
	}
}

// FuzzHead checks that fasthttp accepts all request headers that the strict parser accepts, and that both
// agree with net/http on where the request ends.
func FuzzHead(f *testing.F) {
	for _, seed := range []string{
		"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
		"PUT /kv/b/%2f?n=3 HTTP/1.1\r\nHost: a:80\r\nContent-Length: 5\r\nConnection: close\r\n\r\n",
		"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n",
		"GET / HTTP/1.0\r\n\r\n",
		"GET / HTTP/1.1\r\nhost: \t\r\n\r\n",
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		var scan headScanner
		n, err := scan.findEnd(b)
		if err != nil || n == 0 {
			return
		}
		ours, err := parseHead(b[:n])
		if err != nil {
			return
		}
		rest := []byte("and what follows")
		r := bufio.NewReaderSize(io.MultiReader(bytes.NewReader(b[:n]), bytes.NewReader(rest)), len(b)+100)
		var theirs fasthttp.RequestHeader
		if err := readFastHeader(&theirs, r, b[:n], ours); err != nil {
			t.Fatalf("fasthttp refuses %q: %v", b[:n], err)
		}
		if left, _ := io.ReadAll(r); !bytes.Equal(left, rest) {
			t.Fatalf("fasthttp leaves %q of %q", left, b[:n])
		}
		if bodyLength(&theirs) != ours.length || theirs.IsHTTP11() == ours.http10 {
			t.Fatalf("fasthttp reads %q as %d bytes, we as %+v", b[:n], theirs.ContentLength(), ours)
		}
		agreeWithNetHTTP(t, b[:n], ours)
	})
}

func agreeWithNetHTTP(t *testing.T, head []byte, ours requestHead) {
	t.Helper()
	req, err := http.ReadRequest(bufio.NewReader(bytes.NewReader(head)))
	if err != nil {
		return // nothing to compare: net/http rejects some hosts and paths that our parser accepts
	}
	if req.ContentLength != ours.length {
		t.Fatalf("net/http reads the body of %q as %d bytes, we as %d", head, req.ContentLength, ours.length)
	}
	if req.Close && !ours.closeAfter {
		t.Fatalf("net/http closes after %q, we do not", head)
	}
}
