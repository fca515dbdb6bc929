package client

import (
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"unicode"

	"github.com/starling-kv/starling/kv"
)

const upperHex = "0123456789ABCDEF"

// Escape percent-encodes a key name for use in a URL path. It encodes all bytes except '/' and the unreserved
// characters of RFC 3986. If a segment is empty, "." or "..", a proxy might normalize it away, so Escape then
// encodes dots and slashes too.
func Escape(name string) string {
	safe := !slices.ContainsFunc(strings.Split(name, "/"), func(s string) bool {
		return s == "" || s == "." || s == ".."
	})
	var b strings.Builder
	for _, c := range []byte(name) {
		if isUnreserved(c) || safe && (c == '.' || c == '/') {
			b.WriteByte(c)
			continue
		}
		b.Write([]byte{'%', upperHex[c>>4], upperHex[c&0xf]})
	}
	return b.String()
}

func isUnreserved(c byte) bool {
	return 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || c == '-' || c == '_' || c == '~'
}

// fieldMarks are the characters other than letters and digits that header names may contain (RFC 9110,
// section 5.6.2).
const fieldMarks = "!#$%&'*+-.^_`|~"

func notToken(r rune) bool {
	return r > unicode.MaxASCII || !isUnreserved(byte(r)) && !strings.ContainsRune(fieldMarks, r)
}

// keyURL returns the URL for the data of the given kind under key, at the endpoint base. It sets Path and
// RawPath consistently, so that net/http sends RawPath unchanged.
func keyURL(base *url.URL, kind string, key kv.Key, query string) *url.URL {
	prefix := "/" + kind + "/" + key.Bucket + "/"
	u := *base
	u.Path = prefix + key.Name
	u.RawPath = prefix + Escape(key.Name)
	u.RawQuery = query
	return &u
}

// ParseEndpoint parses a node address of the form host:port, http://host:port or https://host:port. The
// returned URL has only a scheme and a host.
func ParseEndpoint(s string) (*url.URL, error) {
	text := s
	if !strings.Contains(s, "://") {
		text = "http://" + s
	}
	u, err := url.Parse(text)
	switch {
	case err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || text != s && u.Port() == "":
		return nil, fmt.Errorf("endpoint %q: write it as host:port or http://host:port", s)
	case u.Path != "" && u.Path != "/" || u.RawQuery != "" || u.Fragment != "" || u.User != nil:
		return nil, fmt.Errorf("endpoint %q: remove the path, query or user name, and write only host:port or http://host:port", s)
	}
	return &url.URL{Scheme: u.Scheme, Host: u.Host}, nil
}

// validateHeader returns an error if h has a name or value that HTTP cannot carry, so that the request fails
// before any attempt.
func validateHeader(h http.Header) error {
	for _, name := range slices.Sorted(maps.Keys(h)) {
		if strings.ContainsFunc(name, notToken) {
			return fmt.Errorf("header field %q: use letters, digits and %s in names", name, fieldMarks)
		}
		if strings.ContainsFunc(h.Get(name), func(r rune) bool { return r < ' ' || r == 0x7f }) {
			return fmt.Errorf("header field %s: %q holds control characters, which HTTP cannot carry: encode it", name, h.Get(name))
		}
	}
	return nil
}
