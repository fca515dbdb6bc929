package kv

import (
	"slices"
	"strings"
)

// EscapeName percent-encodes a key name, which may contain any bytes, for use in a URL path. The unreserved
// characters of RFC 3986 and slashes are left as they are. If an HTTP client might normalize the path because
// a segment is empty, "." or "..", dots and slashes are encoded too.
func EscapeName(name string) string {
	const digits = "0123456789ABCDEF"
	needsEscaping := slices.ContainsFunc(strings.Split(name, "/"), func(s string) bool { return s == "" || s == "." || s == ".." })
	var out strings.Builder
	for i := range len(name) {
		switch c := name[i]; {
		case isUnreserved(c), !needsEscaping && (c == '.' || c == '/'):
			out.WriteByte(c)
		default:
			out.Write([]byte{'%', digits[c>>4], digits[c&15]})
		}
	}
	return out.String()
}

func isUnreserved(c byte) bool {
	return 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || c == '-' || c == '_' || c == '~'
}
