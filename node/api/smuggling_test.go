package api

import (
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
)

// A smugglingCase holds bytes that a proxy in front of the node could split into requests differently than
// the node does. It pins the exact responses, and the requests that reach the store.
type smugglingCase struct {
	name     string
	sent     string
	statuses []int
	stored   []string
}

const (
	host     = "Host: a\r\n"
	evil     = "GET /v1/kv/b/evil HTTP/1.1\r\nHost: a\r\n\r\n"
	getHead  = "GET /v1/kv/b/k HTTP/1.1\r\nHost: a\r\n"
	putHead  = "PUT /v1/kv/b/k HTTP/1.1\r\nHost: a\r\n"
	badPut   = "PUT /v1/kv/b/k?x=1 HTTP/1.1\r\nHost: a\r\n"
	chunks   = "Transfer-Encoding: chunked\r\n"
	five     = "Content-Length: 5\r\n"
	next     = "GET /v1/kv/b/next HTTP/1.1\r\nHost: a\r\n\r\n"
	evilFits = "Content-Length: 39\r\n\r\n" + evil
	evilPut  = `put b/k="GET /v1/kv/b/evil HTTP/1.1\r\nHost: a\r\n\r\n"`
	evilPart = chunks + "\r\n27\r\n" + evil + "\r\n0\r\n\r\n"
)

// longChunk is a chunk with one byte of data and an extension of 4000 bytes.
var longChunk = "1;" + strings.Repeat("x", 4000) + "\r\na\r\n"

// evilMany is a body of smuggled requests that is larger than a connection's buffers.
var evilMany = "Content-Length: 9750\r\n\r\n" + strings.Repeat(evil, 250)

var smugglingCases = []smugglingCase{
	// Conflicting ways to say where the body ends.
	{"length then chunks", putHead + five + chunks + "\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunks then length", putHead + chunks + five + "\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"length and chunks in a GET", getHead + five + chunks + "\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"length zero and chunks", putHead + "Content-Length: 0\r\n" + chunks + "\r\n" + evil, []int{400}, nil},
	{"two lengths that differ", putHead + five + "Content-Length: 6\r\n\r\nhello" + evil, []int{400}, nil},
	{"two lengths that agree", putHead + five + five + "\r\nhello" + evil, []int{400}, nil},
	{"a list of lengths", putHead + "Content-Length: 5, 5\r\n\r\nhello" + evil, []int{400}, nil},
	{"two encodings", putHead + chunks + chunks + "\r\n0\r\n\r\n" + evil, []int{400}, nil},

	// Lengths that are not plain decimal numbers.
	{"length with a plus", putHead + "Content-Length: +5\r\n\r\nhello" + evil, []int{400}, nil},
	{"length with a minus", putHead + "Content-Length: -5\r\n\r\nhello" + evil, []int{400}, nil},
	{"length in hexadecimal", putHead + "Content-Length: 0x5\r\n\r\nhello" + evil, []int{400}, nil},
	{"length with an underscore", putHead + "Content-Length: 0_5\r\n\r\nhello" + evil, []int{400}, nil},
	{"length with a point", putHead + "Content-Length: 5.0\r\n\r\nhello" + evil, []int{400}, nil},
	{"length with a space within", putHead + "Content-Length: 5 0\r\n\r\nhello" + evil, []int{400}, nil},
	{"length empty", putHead + "Content-Length:\r\n\r\nhello" + evil, []int{400}, nil},
	{"length that overflows", putHead + "Content-Length: 18446744073709551621\r\n\r\nhello" + evil, []int{400}, nil},
	{"length in other digits", putHead + "Content-Length: ５\r\n\r\nhello" + evil, []int{400}, nil},
	{"length with leading zeros", putHead + "Content-Length: 005\r\n\r\nhello", []int{204}, []string{`put b/k="hello"`}},

	// Requests without any body length. The server stores an empty value only if the client cannot have meant
	// to send a body.
	{"no length in HTTP/1.0", "PUT /v1/kv/b/k HTTP/1.0\r\n\r\nhello", []int{411}, nil},
	{"no length in HTTP/1.0 with keep-alive", "PUT /v1/kv/b/k HTTP/1.0\r\nConnection: keep-alive\r\n\r\n" + evil, []int{411}, nil},
	{"no length and a type", putHead + "Content-Type: text/plain\r\n\r\n" + evil, []int{411}, nil},
	{"no length and no type", putHead + "\r\n" + next, []int{204, 200}, []string{`put b/k=""`, "get b/next"}},
	{"length zero in HTTP/1.0", "PUT /v1/kv/b/k HTTP/1.0\r\nContent-Length: 0\r\n\r\n", []int{204}, []string{`put b/k=""`}},
	{"length zero and a type", putHead + "Content-Type: a/b\r\nContent-Length: 0\r\n\r\n", []int{204}, []string{`put b/k=""`}},

	// Transfer encodings that some software treats as chunked.
	{"encoding xchunked", putHead + "Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"encoding gzip, chunked", putHead + "Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"encoding chunked, identity", putHead + "Transfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"encoding identity", putHead + "Transfer-Encoding: identity\r\n" + five + "\r\nhello" + evil, []int{400}, nil},
	{"encoding empty", putHead + "Transfer-Encoding:\r\n" + five + "\r\nhello" + evil, []int{400}, nil},
	{"encoding in quotes", putHead + "Transfer-Encoding: \"chunked\"\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"encoding with a vertical tab", putHead + "Transfer-Encoding: \vchunked\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"encoding with a form feed", putHead + "Transfer-Encoding:\fchunked\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"encoding with NUL", putHead + "Transfer-Encoding: chunked\x00\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"encoding in HTTP/1.0", "PUT /v1/kv/b/k HTTP/1.0\r\n" + host + chunks + "\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"encoding after a tab", putHead + "Transfer-Encoding:\tchunked\r\n\r\n0\r\n\r\n", []int{204}, []string{`put b/k=""`}},

	// Malformed header names that some software corrects.
	{"space before the colon", putHead + "Content-Length : 5\r\n\r\nhello" + evil, []int{400}, nil},
	{"tab before the colon", putHead + "Transfer-Encoding\t: chunked\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"space in a name", putHead + "Content Length: 5\r\n\r\nhello" + evil, []int{400}, nil},
	{"name with NUL", putHead + "Content\x00-Length: 5\r\n\r\nhello" + evil, []int{400}, nil},
	{"name with a carriage return", putHead + "X: y\rContent-Length: 5\r\n\r\nhello" + evil, []int{400}, nil},
	{"name not ASCII", putHead + "Content-Lenġth: 5\r\n\r\nhello" + evil, []int{400}, nil},
	{"name empty", putHead + ": 5\r\n\r\n" + evil, []int{400}, nil},
	{"line without a colon", putHead + "Content-Length\r\n\r\n" + evil, []int{400}, nil},
	{"length by underscore is another field", putHead + "Content_Length: 5\r\n\r\n", []int{204}, []string{`put b/k=""`}},

	// Lines that some software joins or splits.
	{"folded value", putHead + "X: y\r\n Content-Length: 5\r\n\r\n" + evil, []int{400}, nil},
	{"folded by a tab", putHead + "Transfer-Encoding:\r\n\tchunked\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"two tokens", getHead + "Authorization: Bearer a\r\nauthorization: Bearer b\r\n\r\n", []int{400}, nil},
	{"folded first field", "PUT /v1/kv/b/k HTTP/1.1\r\n Host: a\r\n\r\n" + evil, []int{400}, nil},
	{"bare line feeds", "GET /v1/kv/b/k HTTP/1.1\nHost: a\n\n" + evil, []int{400}, nil},
	{"bare line feed in a field", putHead + "X: y\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"bare line feed ends the head", "GET /v1/kv/b/k HTTP/1.1\r\nHost: a\r\n\n" + evil, []int{400}, nil},
	{"bare carriage return in a field", putHead + "X: y\rz\r\n\r\n" + evil, []int{400}, nil},
	{"two carriage returns", putHead + "X: y\r\r\n\r\n" + evil, []int{400}, nil},
	{"two empty lines first", "\r\n\r\n" + evil, []int{400}, nil},
	{"bare line feed first", "\n" + evil, []int{400}, nil},
	{"bare carriage return first", "\r" + evil, []int{400}, nil},
	{"NUL first", "\x00" + evil, []int{400}, nil},

	// Request lines that some software parses differently.
	{"method in lower case", "get /v1/kv/b/k HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"method in mixed case", "Get /v1/kv/b/k HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"no method", " /v1/kv/b/k HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"method with a control", "GE\x01T /v1/kv/b/k HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"absolute target with a user", "GET http://evil@a/v1/kv/b/k HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"absolute target of another host", "GET http://evil/v1/kv/b/k HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"authority target", "CONNECT evil:80 HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"asterisk target", "OPTIONS * HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"two spaces", "GET  /v1/kv/b/k HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"space in the target", "GET /v1/kv/b/k x HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"tab in the target", "GET /v1/kv/b/\tk HTTP/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"no version", "GET /v1/kv/b/k\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"version 0.9", "GET /v1/kv/b/k HTTP/0.9\r\n" + host + "\r\n" + evil, []int{505}, nil},
	{"version 1.2", "GET /v1/kv/b/k HTTP/1.2\r\n" + host + "\r\n" + evil, []int{505}, nil},
	{"version 2.0", "PRI / HTTP/2.0\r\n\r\nSM\r\n\r\n", []int{505}, nil},
	{"version in lower case", "GET /v1/kv/b/k http/1.1\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"version with a space after", "GET /v1/kv/b/k HTTP/1.1 \r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"fragment", "GET /v1/kv/b/k#x HTTP/1.1\r\n" + host + "\r\n", []int{400}, nil},

	// Missing, repeated and malformed Host headers.
	{"no host", "GET /v1/kv/b/k HTTP/1.1\r\n\r\n" + evil, []int{400}, nil},
	{"empty host and a host", "GET /v1/kv/b/k HTTP/1.1\r\nHost:\r\n" + host + "\r\n" + evil, []int{400}, nil},
	{"two hosts", getHead + host + "\r\n" + evil, []int{400}, nil},
	{"host with a path", "GET /v1/kv/b/k HTTP/1.1\r\nHost: a/b\r\n\r\n" + evil, []int{400}, nil},
	{"host with a user", "GET /v1/kv/b/k HTTP/1.1\r\nHost: a@b\r\n\r\n" + evil, []int{400}, nil},
	{"host with a space", "GET /v1/kv/b/k HTTP/1.1\r\nHost: a b\r\n\r\n" + evil, []int{400}, nil},

	// Bodies on methods that take none, and bodies that the handler does not read.
	{"GET with a body", getHead + evilFits, []int{400}, nil},
	{"GET with a body longer than the buffer", getHead + evilMany, []int{400}, nil},
	{"GET with no chunk but the last", getHead + chunks + "\r\n0\r\n\r\n" + next, []int{200, 200}, []string{"get b/k", "get b/next"}},
	{"HEAD with no chunk but the last", "HEAD /v1/kv/b/k HTTP/1.1\r\n" + host + chunks + "\r\n0\r\n\r\n", []int{200}, []string{"get b/k"}},
	{"GET with chunks", getHead + evilPart, []int{400}, nil},
	{"HEAD with a body", "HEAD /v1/kv/b/k HTTP/1.1\r\n" + host + evilMany, []int{400}, nil},
	{"DELETE with chunks", "DELETE /v1/kv/b/k HTTP/1.1\r\n" + host + evilPart, []int{400}, nil},
	{"POST with a body", "POST /v1/kv/b/k HTTP/1.1\r\n" + host + evilMany, []int{405}, nil},
	{"bad request with chunks", badPut + evilPart, []int{400}, nil},
	{"refused with a body longer than the buffer", badPut + evilMany, []int{400}, nil},
	{"too large a body", putHead + "Content-Length: 9999999\r\n\r\n" + strings.Repeat(evil, 300), []int{413}, nil},
	{"unknown expectation", putHead + five + "Expect: 200-ok\r\n\r\nhello" + evil, []int{417}, nil},
	{"upgrade is ignored", getHead + "Connection: Upgrade\r\nUpgrade: h2c\r\n\r\n", []int{200}, []string{"get b/k"}},
	{"nothing after close", getHead + "Connection: close\r\n\r\n" + evil, []int{200}, []string{"get b/k"}},
	{"nothing after close in a list", getHead + "Connection: te, CLOSE\r\n\r\n" + evil, []int{200}, []string{"get b/k"}},
	{"nothing after HTTP/1.0", "GET /v1/kv/b/k HTTP/1.0\r\n\r\n" + evil, []int{200}, []string{"get b/k"}},

	// Malformed chunks and trailers.
	{"chunk of no size", putHead + chunks + "\r\n\r\nhello" + evil, []int{400}, nil},
	{"chunk size with 0x", putHead + chunks + "\r\n0x5\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunk size with a minus", putHead + chunks + "\r\n-5\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunk size with a plus", putHead + chunks + "\r\n+5\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunk size that overflows", putHead + chunks + "\r\n10000000000000005\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunk size after a space", putHead + chunks + "\r\n 5\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunk size ended by a line feed", putHead + chunks + "\r\n5\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"extension with a carriage return", putHead + chunks + "\r\n5;a\rb\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunk shorter than it says", putHead + chunks + "\r\n6\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunk longer than it says", putHead + chunks + "\r\n4\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"chunk ended by a line feed", putHead + chunks + "\r\n5\r\nhello\n0\r\n\r\n" + evil, []int{400}, nil},
	{"trailer announced", putHead + chunks + "Trailer: Content-Length\r\n\r\n0\r\n\r\n" + evil, []int{400}, nil},
	{"trailer", putHead + chunks + "\r\n5\r\nhello\r\n0\r\nX-Starling-Context: x\r\n\r\n" + evil, []int{400}, nil},
	{"trailer with a length", putHead + chunks + "\r\n0\r\nContent-Length: 5\r\n\r\nhello" + evil, []int{400}, nil},
	{"last chunk ended by line feeds", putHead + chunks + "\r\n0\n\n" + evil, []int{400}, nil},
	{"many long extensions", putHead + chunks + "\r\n" + strings.Repeat(longChunk, 20) + "0\r\n\r\n" + evil, []int{400}, nil},
	{"endless extension", putHead + chunks + "\r\n5;" + strings.Repeat("x", 9000) + "\r\nhello\r\n0\r\n\r\n" + evil, []int{400}, nil},

	// Unusual but valid requests, after which the connection stays usable, and truncated requests.
	{"two pipelined requests", getHead + "\r\n" + next, []int{200, 200}, []string{"get b/k", "get b/next"}},
	{"an empty line before each of two", "\r\n" + getHead + "\r\n\r\n" + next, []int{200, 200}, []string{"get b/k", "get b/next"}},
	{"an empty host", "GET /v1/kv/b/k HTTP/1.1\r\nhost: \r\nX: \xff\r\n\r\n" + next, []int{200, 200}, []string{"get b/k", "get b/next"}},
	{"an empty host before chunks", "PUT /v1/kv/b/k HTTP/1.1\r\nHost:\r\n" + evilPart, []int{204}, []string{evilPut}},
	{"a body that is a request", putHead + evilFits, []int{204}, []string{evilPut}},
	{"chunks that are a request", putHead + evilPart, []int{204}, []string{evilPut}},
	{"the buffered body of a refused request is skipped", badPut + evilFits + next, []int{400, 200}, []string{"get b/next"}},
	{"a body cut short", putHead + "Content-Length: 50\r\n\r\n" + evil, nil, nil},
	{"chunks cut short", putHead + chunks + "\r\n27\r\n" + evil, nil, nil},
	{"a head cut short", putHead + "Content-Le", nil, nil},
}

func TestSmuggling(t *testing.T) {
	if len(smugglingCases) < 60 {
		t.Fatalf("only %d cases", len(smugglingCases))
	}
	for _, c := range smugglingCases {
		t.Run(c.name, func(t *testing.T) {
			store := new(fakeKV)
			n := startServer(t, store)
			for _, pieces := range [][]string{{c.sent}, strings.SplitAfter(c.sent, "\n")} {
				if len(pieces) > 1 && len(c.statuses) > 1 {
					// Skip the line-by-line variant if the case has several requests. Timing would decide
					// whether the server keeps the connection open for the next request.
					continue
				}
				*store = fakeKV{}
				if answers := n.dial().sendAndCollect(pieces); !slices.Equal(answers, c.statuses) {
					t.Errorf("in %d pieces: got the statuses %v, want %v", len(pieces), answers, c.statuses)
				}
				if got := store.requestLog(); !slices.Equal(got, c.stored) {
					t.Errorf("in %d pieces: reached the store: %q, want %q", len(pieces), got, c.stored)
				}
			}
		})
	}
	t.Logf("figure: %d cases, each with its answers and its effect on the store pinned", len(smugglingCases))
}

// sendAndCollect sends the pieces and closes the writing side. It returns the status of each response until
// the server closes the connection.
func (w *rawClient) sendAndCollect(pieces []string) (answers []int) {
	w.t.Helper()
	for _, p := range pieces {
		if _, err := io.WriteString(w, p); err != nil {
			break // the server has closed the connection, but its response can still be read
		}
	}
	if tcp, ok := w.Conn.(*net.TCPConn); ok {
		_ = tcp.CloseWrite()
	}
	for {
		if _, err := w.in.Peek(1); errors.Is(err, io.EOF) {
			return answers
		}
		method, _, _ := strings.Cut(pieces[0], " ")
		answers = append(answers, w.readResponse(method).status)
	}
}
