// Package secret is what the nodes of a cluster share, and what derives from it. Whoever
// knows a secret of the cluster is admin: it can make all that is derived here.
package secret

import (
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
)

// Least is the least length of a secret, in bytes: whoever records a handshake can try
// secrets at leisure.
const Least = 32

// Set holds the secrets of a cluster while one takes the place of another: the first is
// used, and all are accepted.
type Set [][]byte

// ErrNone says that a text holds no secret.
var ErrNone = errors.New("there is no secret: make one with openssl rand -hex 32")

// Parse reads secrets in hex or any common base64. Each in hex has a line of its own. One
// in base64 may be wrapped, as openssl does, so that an empty line, or one that begins with
// #, is what ends it. No error tells anything of a secret.
func Parse(text string) (Set, error) {
	var s Set
	var lines []string // since the last that ended a secret
	for line := range strings.SplitSeq(text+"\n\n", "\n") {
		if line = strings.TrimSpace(line); line != "" && !strings.HasPrefix(line, "#") {
			lines = append(lines, line)
			continue
		}
		more, err := parseLines(lines)
		if err != nil {
			return nil, err
		}
		s, lines = append(s, more...), nil
	}
	if len(s) == 0 {
		return nil, ErrNone
	}
	return s, nil
}

func parseLines(lines []string) (Set, error) {
	var each Set
	for _, line := range lines {
		if b, err := hex.DecodeString(line); err == nil && len(b) >= Least {
			each = append(each, b)
		}
	}
	if len(each) == len(lines) {
		return each, nil
	}
	// Base64 passes over line ends, and hex does not: earlier releases, too, have read hex
	// that was wrapped as base64.
	whole, err := decode(strings.Join(lines, "\n"))
	if err == nil {
		return Set{whole}, nil
	}
	each = nil
	for _, line := range lines {
		one, badLine := decode(line)
		if badLine != nil {
			return nil, err
		}
		each = append(each, one)
	}
	return each, nil
}

func decode(text string) ([]byte, error) {
	for _, decode := range []func(string) ([]byte, error){
		hex.DecodeString,
		base64.StdEncoding.DecodeString, base64.RawStdEncoding.DecodeString,
		base64.URLEncoding.DecodeString, base64.RawURLEncoding.DecodeString,
	} {
		b, err := decode(text)
		if err != nil {
			continue
		}
		if len(b) < Least {
			return nil, fmt.Errorf("the secret has %d bytes: use %d or more, such as those of openssl rand -hex 32", len(b), Least)
		}
		return b, nil
	}
	return nil, errors.New("the secret is neither hex nor base64: make one with openssl rand -hex 32")
}

// Key derives a key of 32 bytes for one purpose from a secret (HKDF, RFC 5869).
func Key(secret []byte, purpose string) []byte {
	key, err := hkdf.Key(sha256.New, secret, nil, purpose, sha256.Size)
	if err != nil {
		panic(err) // only for a length that SHA-256 cannot give
	}
	return key
}

// adminPrefix tells the token of an admin from the access tokens that a cluster gives.
const adminPrefix = "sa_"

// AdminToken returns what whoever knows a secret shows as a bearer token. It tells nothing
// of the secret.
func AdminToken(secret []byte) string {
	return adminPrefix + hex.EncodeToString(Key(secret, "starling admin token v1"))
}

// Admins are the tokens of admins by the secrets of a set.
type Admins []string

// Admins derives the tokens, which takes about as long as a request.
func (s Set) Admins() Admins {
	tokens := make(Admins, len(s))
	for i, one := range s {
		tokens[i] = AdminToken(one)
	}
	return tokens
}

// Token returns what is good at every node that knows one of the secrets: while one takes the
// place of another, a node may know either.
func (a Admins) Token() string { return strings.Join(a, ".") }

// maxAdmins bounds the tokens that are looked for in one.
const maxAdmins = 8

// Has reports whether a bearer token is one of them, or has one of them.
func (a Admins) Has(token string) bool {
	is := 0
	for _, shown := range strings.SplitN(token, ".", maxAdmins) {
		for _, one := range a {
			is |= subtle.ConstantTimeCompare([]byte(one), []byte(shown))
		}
	}
	return is == 1
}
