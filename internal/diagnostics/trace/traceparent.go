package trace

import (
	"bytes"
	"encoding/hex"
)

// traceparentBytes is the length of the four fields of a W3C traceparent header. Versions after 00 may append more.
const traceparentBytes = 55

// Parent is the caller's span, as named by a W3C traceparent header.
type Parent struct {
	TraceID [16]byte
	SpanID  [8]byte
	Flags   byte
}

// IsValid reports whether p names a span.
func (p Parent) IsValid() bool { return p.TraceID != [16]byte{} && p.SpanID != [8]byte{} }

// IsSampled reports whether the caller records its trace.
func (p Parent) IsSampled() bool { return p.Flags&1 != 0 }

// ParseTraceparent returns the zero value if the header is invalid. It does not allocate.
func ParseTraceparent(header []byte) (p Parent) {
	var version, flags [1]byte
	rest := header
	for _, into := range [...][]byte{version[:], p.TraceID[:], p.SpanID[:], flags[:]} {
		var field []byte
		if field, rest, _ = bytes.Cut(rest, []byte("-")); len(field) != 2*len(into) || bytes.ContainsAny(field, "ABCDEF") {
			return Parent{}
		}
		if _, err := hex.Decode(into, field); err != nil {
			return Parent{}
		}
	}
	if !p.IsValid() || version[0] == 0xff || (version[0] == 0 && len(header) > traceparentBytes) {
		return Parent{}
	}
	p.Flags = flags[0]
	return p
}

// CleanTraceparent returns the four fields of a W3C traceparent header, or "" if the header is invalid.
func CleanTraceparent(header []byte) string {
	if !ParseTraceparent(header).IsValid() {
		return ""
	}
	return string(header[:traceparentBytes])
}
