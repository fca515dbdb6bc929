package parse

import (
	"bytes"
	"fmt"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// Target splits a raw request target into path and query. It neither decodes nor normalizes them.
func Target(raw []byte) (path, query []byte, err error) {
	if bytes.IndexByte(raw, '#') >= 0 {
		return nil, nil, badRequest("the request target contains a '#': percent-encode it as %23")
	}
	path, query, _ = bytes.Cut(raw, []byte("?"))
	return path, query, nil
}

// V1 is the prefix of every path of the API.
const V1 = "/v1"

// CutVersion returns a path without the prefix [V1], and reports whether it had one.
func CutVersion(path []byte) (rest []byte, isV1 bool) {
	if !bytes.HasPrefix(path, []byte(V1+"/")) {
		return path, false
	}
	return path[len(V1):], true
}

// Key parses "bucket/key". The key is everything after the first slash, including dots and further slashes.
// Both parts are percent-decoded exactly once, so two paths name the same key only if they decode to the same
// bytes. The result does not point into path.
func Key(path []byte) (kv.Key, error) {
	rawBucket, rawName, found := strings.Cut(string(path), "/")
	if !found {
		return kv.Key{}, badRequest("missing key: the path must end in /{bucket}/{key}")
	}
	bucket, err := Unescape(rawBucket)
	if err != nil {
		return kv.Key{}, err
	}
	name, err := Unescape(rawName)
	if err != nil {
		return kv.Key{}, err
	}
	key := kv.Key{Bucket: bucket, Name: name}
	if err := key.Validate(); err != nil {
		// If the bucket name is invalid too, err describes that and not the length of the key.
		if len(name) > kv.MaxKeyBytes && (kv.Key{Bucket: bucket, Name: "-"}).Validate() == nil {
			return kv.Key{}, &kv.Error{Code: kv.CodeTooLarge, Message: err.Error()}
		}
		return kv.Key{}, badRequest(err.Error())
	}
	return key, nil
}

// Unescape decodes each %XX sequence once. All other bytes, including "+", stand for themselves.
func Unescape(s string) (string, error) {
	if strings.IndexByte(s, '%') < 0 {
		return s, nil
	}
	var out strings.Builder
	out.Grow(len(s))
	for i := 0; i < len(s); i++ {
		if s[i] != '%' {
			out.WriteByte(s[i])
			continue
		}
		high, low := hexDigit(s, i+1), hexDigit(s, i+2)
		if high < 0 || low < 0 {
			return "", badRequest(fmt.Sprintf(
				"bad percent-encoding %q: follow '%%' with two hexadecimal digits, and write a literal '%%' as %%25",
				s[i:min(i+3, len(s))]))
		}
		out.WriteByte(byte(high<<4 | low))
		i += 2
	}
	return out.String(), nil
}

// hexDigit returns the value of the hexadecimal digit s[i], or -1 if there is no such digit.
func hexDigit(s string, i int) int {
	if i >= len(s) {
		return -1
	}
	switch c := s[i]; {
	case '0' <= c && c <= '9':
		return int(c - '0')
	case 'a' <= c && c <= 'f':
		return int(c-'a') + 10
	case 'A' <= c && c <= 'F':
		return int(c-'A') + 10
	}
	return -1
}

func badRequest(message string) error {
	return &kv.Error{Code: kv.CodeBadRequest, Message: message}
}
