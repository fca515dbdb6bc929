package httpd

import (
	"bufio"
	"bytes"
	"regexp"
	"strconv"
	"strings"

	"github.com/valyala/fasthttp"
)

// Size limits for the head of a request, that is, its request line and headers.
const (
	// maxHeadBytes limits the request line and headers together. It has room for a context token of 64 KiB,
	// the longest key with every byte percent-encoded, and a value's metadata.
	maxHeadBytes = 96 << 10
	// maxHeadLines limits the number of header lines in a request. It bounds memory, because a header can
	// take four bytes on the wire but a hundred once parsed.
	maxHeadLines = 256
	maxMethod    = 16
)

// ChunkedLength stands for the length of a body that is sent in chunks, whose size is not known in advance.
const ChunkedLength = -1

// requestHead holds what the strict parser learns from the request line and headers, above all where the
// request ends. Client, proxy and server must never disagree about that. The parser therefore refuses any
// request that other software could read differently, even where the RFCs would allow a server to accept it.
type requestHead struct {
	length          int64 // length of the body in bytes, or ChunkedLength
	hasFraming      bool  // the request has a Content-Length or Transfer-Encoding header
	expectsContinue bool  // the client waits for "100 Continue" before it sends the body
	closeAfter      bool  // close the connection after the response
	http10          bool  // the request uses HTTP/1.0
	emptyHost       bool  // the Host header is present but empty
	maybeBrowser    bool  // a header suggests that a browser sent the request
	isProxied       bool  // a header shows that a proxy has forwarded the request
}

// headScanner finds the empty line that ends a request's headers, while they arrive in pieces. It examines
// each byte only once, so headers that arrive byte by byte cost no more than if they arrive together.
type headScanner struct {
	// seen is the offset in the input at which scanning continues. line is the offset at which the current
	// line starts. lines counts the complete lines so far.
	seen, line, lines int
}

// findEnd returns the length of the request line and headers at the start of b, or 0 if they are incomplete.
// Each call must pass the bytes of the previous call, possibly followed by more.
func (s *headScanner) findEnd(b []byte) (int, error) {
	if len(b) > 0 && !isUpper(b[0]) {
		return 0, framingError("invalid request: it must start with an HTTP method in capital letters")
	}
	for {
		i := bytes.IndexByte(b[s.seen:], '\n')
		if i < 0 {
			s.seen = len(b)
			return 0, nil
		}
		i += s.seen
		if b[i-1] != '\r' {
			return 0, framingError("a header line ends in a bare line feed: end each line with CR LF")
		}
		if i-1 == s.line {
			return i + 1, nil
		}
		if s.lines++; s.lines > maxHeadLines {
			return 0, headTooLarge("send at most " + strconv.Itoa(maxHeadLines) + " lines")
		}
		s.seen, s.line = i+1, i+1
	}
}

// parseHead parses a complete request head, from the request line to the empty line.
func parseHead(b []byte) (requestHead, error) {
	line, rest, _ := bytes.Cut(b, crlf)
	f, err := parseRequestLine(line)
	if err != nil {
		return requestHead{}, err
	}
	p := headParser{requestHead: f}
	for {
		line, rest, _ = bytes.Cut(rest, crlf)
		if len(line) == 0 {
			return p.checkFraming()
		}
		if err := p.parseField(line); err != nil {
			return requestHead{}, err
		}
	}
}

func parseRequestLine(line []byte) (requestHead, error) {
	method, rest, _ := bytes.Cut(line, space)
	if len(method) == 0 || len(method) > maxMethod || !allBytes(method, isUpper) {
		return requestHead{}, framingError("invalid method: use 1 to " + strconv.Itoa(maxMethod) + " capital letters, such as GET")
	}
	target, version, _ := bytes.Cut(rest, space)
	switch {
	case len(target) == 0 || (target[0] != '/' && !absoluteTarget.Match(target)):
		return requestHead{}, framingError("the request target must be a path that begins with '/', or an HTTP URL with a path")
	case !allBytes(target, isTargetByte):
		return requestHead{}, framingError("the request target contains a control character: percent-encode it")
	case string(version) == "HTTP/1.1":
		return requestHead{}, nil
	case string(version) == "HTTP/1.0":
		return requestHead{http10: true, closeAfter: true}, nil
	case isVersion(version):
		return requestHead{}, &Error{
			Status: fasthttp.StatusHTTPVersionNotSupported, Code: codeBadRequest, Message: "unsupported version: use HTTP/1.1",
		}
	}
	return requestHead{}, framingError("invalid request line: send a method, a target and HTTP/1.1, separated by single spaces")
}

// absoluteTarget matches a request target that is a whole URL (RFC 9112, section 3.2.2), up to the start of its path.
var absoluteTarget = regexp.MustCompile(`^[hH][tT][tT][pP][sS]?://([^/]+)/`)

// stripAuthority reduces a request target that is a whole URL to its path and query. The URL must agree with the Host
// header, or a proxy might check one name while the node checks the other.
func stripAuthority(h *fasthttp.RequestHeader) error {
	target := h.RequestURI()
	if target[0] == '/' {
		return nil
	}
	found := absoluteTarget.FindSubmatch(target)
	if found == nil || !bytes.EqualFold(found[1], h.Host()) {
		return framingError("the request target and the Host header name different hosts: send the same in both")
	}
	h.SetRequestURIBytes(target[len(found[0])-1:])
	return nil
}

// isVersion reports whether b has the form of an HTTP version, supported or not.
func isVersion(b []byte) bool {
	return len(b) == len("HTTP/1.1") && bytes.HasPrefix(b, []byte("HTTP/")) && b[6] == '.'
}

// headParser collects the headers that determine where a request ends.
type headParser struct {
	requestHead

	hosts, types, tokens            int
	hasLength, isChunked, hasExpect bool
}

func (p *headParser) parseField(line []byte) error {
	name, value, found := bytes.Cut(line, colon)
	switch {
	case line[0] == ' ' || line[0] == '\t':
		return framingError("a header continues on a second line: write it on one line")
	case !found || len(name) == 0 || !allBytes(name, isTokenByte):
		return framingError("invalid header line: write it as \"Name: value\", with no space before the colon")
	case !allBytes(value, isValueByte):
		return framingError("a header value contains a control character: remove or encode it")
	}
	return p.checkField(name, bytes.Trim(value, " \t"))
}

// checkField validates the headers that determine the framing of a request or the identity of its client, and
// notes those typical of browsers and proxies. The name is ASCII, so case folding is safe.
func (p *headParser) checkField(name, value []byte) error {
	switch {
	case isNamed(name, "Content-Length"):
		return p.parseContentLength(value)
	case isNamed(name, "Transfer-Encoding"):
		return p.parseTransferEncoding(value)
	case isNamed(name, "Host"):
		if p.hosts++; p.hosts > 1 || bytes.ContainsAny(value, " \t/\\@?#,") {
			return framingError("invalid or repeated Host header: send it once, with one host name")
		}
		p.emptyHost = len(value) == 0
	case isNamed(name, "Content-Type"):
		return checkSingle(&p.types, "Content-Type")
	// Refuse a repeated Authorization header: a proxy might check one token while the node uses the other.
	case isNamed(name, "Authorization"):
		return checkSingle(&p.tokens, "Authorization")
	case isNamed(name, "Connection"):
		p.parseConnection(value)
	case isNamed(name, "Expect"):
		return p.parseExpect(value)
	case isNamed(name, "Origin"), isNamed(name, "Sec-Fetch-Site"), isNamed(name, "Accept-Language"):
		p.maybeBrowser = true
	case isNamed(name, "Trailer"):
		return framingError("trailers are not supported: send all headers before the body")
	case isProxyHeader(name):
		p.isProxied = true
	}
	return nil
}

// isProxyHeader reports whether proxies use a header to mark the requests that they forward. Its value is never trusted.
func isProxyHeader(name []byte) bool {
	const prefix = "X-Forwarded-"
	return isNamed(name, "Forwarded") || isNamed(name, "Via") || isNamed(name, "X-Real-IP") ||
		len(name) > len(prefix) && isNamed(name[:len(prefix)], prefix)
}

func (p *headParser) parseConnection(value []byte) {
	if listContains(value, "close") {
		p.closeAfter = true
		// An unconfigured nginx adds none of the usual headers. It gives itself away by this one, which is redundant in HTTP/1.0.
		p.isProxied = p.isProxied || p.http10
	}
}

func checkSingle(times *int, name string) error {
	if *times++; *times > 1 {
		return framingError(name + " is given twice: send it only once")
	}
	return nil
}

// isNamed reports whether a header name equals known, ignoring case.
func isNamed(name []byte, known string) bool {
	return len(name) == len(known) && bytes.EqualFold(name, []byte(known))
}

func (p *headParser) parseContentLength(value []byte) error {
	n, err := strconv.ParseUint(string(value), 10, 63)
	if err != nil || p.hasLength {
		return framingError("invalid or repeated Content-Length: send it once, as a decimal number")
	}
	p.hasLength, p.length = true, int64(n)
	return nil
}

func (p *headParser) parseTransferEncoding(value []byte) error {
	if p.isChunked || p.http10 || !bytes.EqualFold(value, []byte("chunked")) {
		return framingError("unsupported Transfer-Encoding: use only \"chunked\", once, with HTTP/1.1")
	}
	p.isChunked = true
	return nil
}

func (p *headParser) parseExpect(value []byte) error {
	if p.hasExpect || !bytes.EqualFold(value, []byte("100-continue")) {
		return &Error{
			Status: fasthttp.StatusExpectationFailed, Code: codeBadRequest,
			Message: "unsupported Expect header: use only \"100-continue\", once",
		}
	}
	p.hasExpect = true
	return nil
}

func (p *headParser) checkFraming() (requestHead, error) {
	switch {
	case p.hasLength && p.isChunked:
		return requestHead{}, framingError("Content-Length and Transfer-Encoding contradict each other: send one of them")
	case p.hosts == 0 && !p.http10:
		return requestHead{}, framingError("missing Host header: HTTP/1.1 requires one")
	}
	if p.isChunked {
		p.length = ChunkedLength
	}
	p.hasFraming = p.hasLength || p.isChunked
	p.expectsContinue = p.hasExpect && !p.http10 && p.length != 0
	return p.requestHead, nil
}

// emptyHostPattern matches a Host header with an empty value.
var emptyHostPattern = regexp.MustCompile(`(?i)\r\nHost:[ \t]*\r\n`)

// readFastHeader uses fasthttp to parse the request line and headers from the reader into request. head is the raw
// request line and headers, still buffered in the reader, and f is what parseHead returned for them.
func readFastHeader(request *fasthttp.RequestHeader, in *bufio.Reader, head []byte, f requestHead) error {
	if !f.emptyHost {
		return request.Read(in)
	}
	// fasthttp refuses an empty Host, which RFC 9112 (section 3.2) allows.
	full := emptyHostPattern.ReplaceAllLiteral(head, []byte("\r\nHost: -\r\n"))
	if err := request.Read(bufio.NewReaderSize(bytes.NewReader(full), len(full))); err != nil {
		return err
	}
	request.SetHost("")
	_, err := in.Discard(len(head))
	return err
}

var (
	crlf  = []byte("\r\n")
	space = []byte(" ")
	colon = []byte(":")
)

// listContains reports whether a comma-separated list contains word, ignoring case.
func listContains(list []byte, word string) bool {
	for item := range bytes.SplitSeq(list, []byte(",")) {
		if bytes.EqualFold(bytes.Trim(item, " \t"), []byte(word)) {
			return true
		}
	}
	return false
}

// allBytes reports whether the predicate is true for every byte of b.
func allBytes(b []byte, is func(byte) bool) bool {
	for _, c := range b {
		if !is(c) {
			return false
		}
	}
	return true
}

func isUpper(c byte) bool { return 'A' <= c && c <= 'Z' }

// isTargetByte reports whether c may appear in a request's path or query. It accepts some characters that RFC
// 3986 forbids, because they are valid in keys and are unambiguous.
func isTargetByte(c byte) bool { return c > ' ' && c != 0x7f }

// isValueByte reports whether RFC 9110 allows c in a header value.
func isValueByte(c byte) bool { return c >= ' ' && c != 0x7f || c == '\t' }

// isTokenByte reports whether RFC 9110 allows c in a header name.
func isTokenByte(c byte) bool {
	return isAlphanumeric(c) || strings.IndexByte("!#$%&'*+-.^_`|~", c) >= 0
}

func isAlphanumeric(c byte) bool {
	return 'a' <= c && c <= 'z' || isUpper(c) || '0' <= c && c <= '9'
}
