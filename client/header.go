package client

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"unicode"
)

// header holds the fields of a request or response, under their canonical names. For so few fields, a list costs much less than
// an [http.Header].
type header []field //nolint:recvcheck // only the methods that change the length need a pointer

type field struct{ name, value string }

// newHeader converts the header of a response from net/http.
func newHeader(from http.Header) header {
	h := make(header, 0, len(from))
	for name, values := range from {
		for _, value := range values {
			h = append(h, field{name, value})
		}
	}
	return h
}

func (h header) toHTTP() http.Header {
	to := make(http.Header, len(h))
	for _, f := range h {
		to[f.name] = append(to[f.name], f.value)
	}
	return to
}

// find returns the index of the first field with the given name, or -1. It ignores the case of letters.
func (h header) find(name string) int {
	for i := range h {
		if other := h[i].name; len(other) == len(name) && (other == name || strings.EqualFold(other, name)) {
			return i
		}
	}
	return -1
}

func (h header) has(name string) bool { return h.find(name) >= 0 }

func (h header) get(name string) string {
	if i := h.find(name); i >= 0 {
		return h[i].value
	}
	return ""
}

func (h *header) set(name, value string) {
	if i := h.find(name); i >= 0 {
		(*h)[i].value = value
		return
	}
	*h = append(*h, field{name, value})
}

func (h *header) setIfGiven(name, value string) {
	if value != "" {
		h.set(name, value)
	}
}

func (h *header) remove(name string) {
	if i := h.find(name); i >= 0 {
		*h = slices.Delete(*h, i, i+1)
	}
}

// validate returns an error if h has a name or value that HTTP cannot carry, so that the request fails before any attempt.
func (h header) validate() error {
	for _, f := range h {
		if strings.HasPrefix(f.name, headerMeta) && strings.ContainsFunc(f.name, notToken) { // the other names are constants
			return fmt.Errorf("header field %q: use letters, digits and %s in names", f.name, fieldMarks)
		}
		if hasControlCharacter(f.value) {
			return fmt.Errorf("header field %s: %q holds control characters, which HTTP cannot carry: encode it", f.name, f.value)
		}
	}
	return nil
}

func hasControlCharacter(s string) bool {
	for i := range len(s) {
		if s[i] < ' ' || s[i] == 0x7f {
			return true
		}
	}
	return false
}

// fieldMarks are the characters other than letters and digits that header names may contain (RFC 9110, section 5.6.2).
const fieldMarks = "!#$%&'*+-.^_`|~"

func notToken(r rune) bool {
	return r > unicode.MaxASCII || !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune(fieldMarks, r)
}
