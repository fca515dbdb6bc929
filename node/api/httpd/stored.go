package httpd

import (
	"bytes"
	"strings"

	"github.com/valyala/fasthttp"
)

// This file keeps the attributes that one client has stored from harming the clients that read them.

// SandboxValue forbids browsers to run scripts or submit forms in a stored value, which would act with the API's origin.
// It ignores whether the request seems to come from a browser, because proxies remove the headers that show this.
func (x *Exchange) SandboxValue() {
	if isSandboxed := x.conn.port == AdminPort && x.requestHead.maybeBrowser; !isSandboxed {
		x.AddHeader(fasthttp.HeaderContentSecurityPolicy, "sandbox")
	}
}

// IsInertType reports whether browsers are known never to treat a content type as a web page. The list has the most common
// types, and those whose viewers may not work in a sandbox.
func IsInertType(contentType string) bool {
	switch name, parameters, _ := strings.Cut(contentType, ";"); name {
	case "application/octet-stream", TypeJSON, "text/plain", "application/x-www-form-urlencoded", "application/pdf",
		"audio/mpeg", "audio/mp4", "audio/ogg", "audio/wav", "audio/webm", "video/mp4", "video/ogg", "video/webm":
		return !strings.Contains(parameters, ",") // browsers use the last type in a list
	}
	return false
}

// CleanHeaderValue replaces control characters with spaces. HTTP clients reject a response that has one in a header.
func CleanHeaderValue(value string) string {
	var cleaned []byte
	for i := range len(value) {
		if isValueByte(value[i]) {
			continue
		}
		if cleaned == nil {
			cleaned = []byte(value)
		}
		cleaned[i] = ' '
	}
	if cleaned == nil {
		return value
	}
	return string(cleaned)
}

// DiscardOversizedHead discards the response and returns true if the client or a proxy may reject its headers.
func (x *Exchange) DiscardOversizedHead() bool {
	if !x.overflowsProxy() && !x.overflowsPython() {
		return false
	}
	x.resetResponse()
	return true
}

// overflowsPython reports whether the client is based on Python's http.client, and the response nears its limit of 100 headers.
func (x *Exchange) overflowsPython() bool {
	const maxLines = 92 // the server adds some more after the handler
	if bytes.Count(x.headers, []byte{'\n'}) <= maxLines {
		return false
	}
	agent := strings.ToLower(string(x.Header.Peek(fasthttp.HeaderUserAgent)))
	isBare := agent == "" && len(x.Header.Peek(fasthttp.HeaderAcceptEncoding)) > 0
	return isBare || strings.HasPrefix(agent, "python-urllib") || strings.HasPrefix(agent, "python-requests")
}

// overflowsProxy reports whether the response's headers would overflow an unconfigured nginx, which then avoids the node for all
// of its clients. It applies to every request, because such a proxy leaves no reliable mark.
func (x *Exchange) overflowsProxy() bool {
	const (
		proxyBuffer = 4096
		// Upper bounds for the headers that the server adds after the handler.
		closingBytes, browserBytes, sessionBytes = 80, 160, 32
	)
	if len(x.headers) < proxyBuffer/4 { // most responses need no exact count
		return false
	}
	var buf [256]byte
	size := len(x.appendHead(buf[:0], false)) + len(x.headers) + closingBytes
	if x.requestHead.maybeBrowser {
		size += browserBytes + len(x.Header.Peek(fasthttp.HeaderOrigin))
	}
	if x.SessionToken != nil {
		size += sessionBytes + len(x.SessionToken())
	}
	return size > proxyBuffer
}
