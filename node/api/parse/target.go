package parse

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// Bucket parses a path that consists only of a bucket name.
func Bucket(path []byte) (string, error) {
	name, err := Unescape(string(path))
	if err != nil {
		return "", err
	}
	if strings.Contains(name, "/") {
		return "", badRequest("a bucket name cannot contain a slash: for a key, use /kv/{bucket}/{key}")
	}
	if err := (kv.Key{Bucket: name, Name: "-"}).Validate(); err != nil {
		return "", badRequest(err.Error())
	}
	return name, nil
}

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
	for {
		plain, rest, found := strings.Cut(s, "%")
		out.WriteString(plain)
		if !found {
			return out.String(), nil
		}
		digits := rest[:min(2, len(rest))]
		var decoded [1]byte
		if n, _ := hex.Decode(decoded[:], []byte(digits)); n == 0 {
			return "", badRequest(fmt.Sprintf(
				"bad percent-encoding %q: follow '%%' with two hexadecimal digits, and write a literal '%%' as %%25", "%"+digits))
		}
		out.WriteByte(decoded[0])
		s = rest[2:]
	}
}

func badRequest(message string) error {
	return &kv.Error{Code: kv.CodeBadRequest, Message: message}
}
