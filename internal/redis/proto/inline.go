package proto

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strings"
)

const (
	// blanks may precede an argument, or follow its closing quote.
	blanks = " \t\r\v\f"
	// wordEnds are the blanks that end an argument without quotes.
	wordEnds = " \t\r"

	errUnbalancedQuotes = protocolError("unbalanced quotes in request")
)

// readInlineCommand reads a command in the form that people type: a line of arguments that are separated by
// blanks and may be quoted. It follows the rules of sdssplitargs in Redis.
func (p *Parser) readInlineCommand(b []byte) (bool, error) {
	start := p.Pos
	line, ok, err := p.readLine(b)
	if !ok || err != nil {
		return false, err
	}
	for rest := bytes.TrimLeft(line, blanks); len(rest) > 0; rest = bytes.TrimLeft(rest, blanks) {
		from := start + len(line) - len(rest)
		var arg []byte
		if arg, rest, err = cutInlineArgument(rest); err != nil {
			return false, err
		}
		p.Spans = append(p.Spans, Span{from, from + len(arg)})
	}
	if isHTTP(b, p.Spans) {
		return false, protocolError("this port speaks the Redis protocol, not HTTP: use the node's HTTP port")
	}
	return true, nil
}

// cutInlineArgument decodes the argument with which text begins. The result overwrites the beginning of text, which is
// safe because decoding never makes it longer. A quote may open anywhere, but a closing quote ends the argument.
func cutInlineArgument(text []byte) (arg, rest []byte, err error) {
	end := bytes.IndexAny(text, wordEnds+`"'`)
	if end < 0 {
		return text, nil, nil
	}
	arg, rest = text[:end], text[end+1:]
	quote := text[end]
	if quote != '"' && quote != '\'' {
		return arg, rest, nil
	}
	for len(rest) > 0 && rest[0] != quote {
		char, width := decodeQuotedByte(rest, quote)
		arg, rest = append(arg, char), rest[width:]
	}
	if len(rest) == 0 || len(rest) > 1 && strings.IndexByte(blanks, rest[1]) < 0 {
		return nil, nil, errUnbalancedQuotes
	}
	return arg, rest[1:], nil
}

// decodeQuotedByte decodes the byte or escape sequence with which text begins, and returns its width in text. Between single
// quotes, the only escape is \'. Between double quotes, a backslash before a character without special meaning is dropped.
func decodeQuotedByte(text []byte, quote byte) (char byte, width int) {
	if text[0] != '\\' || len(text) == 1 || quote == '\'' && text[1] != quote {
		return text[0], 1
	}
	if len(text) >= len(`\xff`) && text[1] == 'x' {
		var decoded [1]byte
		if _, err := hex.Decode(decoded[:], text[2:4]); err == nil {
			return decoded[0], len(`\xff`)
		}
	}
	if i := strings.IndexByte("nrtba", text[1]); i >= 0 {
		return "\n\r\t\b\a"[i], 2
	}
	return text[1], 2
}

// httpMethods lists the methods that begin an HTTP request.
var httpMethods = []string{"CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PRI", "PUT", "TRACE"}

// isHTTP reports whether the given words of b are the request line or the Host header of an HTTP request. Any web
// page can make a browser send such a request to this machine, and the lines of its body must not run as commands.
func isHTTP(b []byte, words []Span) bool {
	if len(words) == 0 {
		return false
	}
	getWord := func(i int) []byte { return b[words[i].From:words[i].To] }
	name := getWord(0)
	if bytes.EqualFold(name, []byte("POST")) || bytes.EqualFold(name[:min(len(name), len("Host:"))], []byte("Host:")) {
		return true
	}
	return len(words) == 3 && bytes.HasPrefix(getWord(2), []byte("HTTP/")) && slices.Contains(httpMethods, string(name))
}
