// Package secret parses the secret that the nodes of a cluster share, and derives keys, the admin token and a
// certificate authority from it. Anyone who knows the secret can derive all of these, and so is an
// administrator.
//
// Every node, in every release, must derive the same bytes, so the labels that go into the derivations must
// never change.
package secret

import (
	"bytes"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// MinBytes is the minimum length of a secret. It must be long, because an attacker who records a handshake
// can test guesses offline.
const MinBytes = 32

// Set holds the secrets of a cluster, of which there are several during a rotation. A node uses the first and
// accepts all of them.
type Set [][]byte

// ErrNone means that a text contains no secret.
var ErrNone = errors.New("there is no secret: create one with openssl rand -hex 32")

// Parse reads secrets in hex or any common base64 variant. A hex secret takes one line. A base64 secret may
// be wrapped, as openssl does, and ends at an empty line or a line that begins with #. Errors never reveal
// any part of a secret.
func Parse(text string) (Set, error) {
	var s Set
	var lines []string // lines since the last empty line or comment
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
		if b, err := hex.DecodeString(line); err == nil && len(b) >= MinBytes {
			each = append(each, b)
		}
	}
	if len(each) == len(lines) {
		return each, nil
	}
	// The base64 decoders skip newlines and the hex decoder does not, so a hex secret that is wrapped over
	// several lines is decoded as base64. Existing clusters have derived their keys that way, so this must
	// not change.
	whole, err := decodeSecret(strings.Join(lines, "\n"))
	if err == nil {
		return Set{whole}, nil
	}
	each = nil
	for _, line := range lines {
		one, badLine := decodeSecret(line)
		if badLine != nil {
			return nil, err
		}
		each = append(each, one)
	}
	return each, nil
}

func decodeSecret(text string) ([]byte, error) {
	for _, decode := range []func(string) ([]byte, error){
		hex.DecodeString,
		base64.StdEncoding.DecodeString, base64.RawStdEncoding.DecodeString,
		base64.URLEncoding.DecodeString, base64.RawURLEncoding.DecodeString,
	} {
		b, err := decode(text)
		if err != nil {
			continue
		}
		if len(b) < MinBytes {
			return nil, fmt.Errorf("the secret has %d bytes but needs at least %d: create one with openssl rand -hex 32", len(b), MinBytes)
		}
		return b, nil
	}
	return nil, errors.New("the secret is neither hex nor base64: create one with openssl rand -hex 32")
}

// Key derives a 32-byte key for one purpose from a secret (HKDF, RFC 5869).
func Key(secret []byte, purpose string) []byte {
	key, err := hkdf.Key(sha256.New, secret, nil, purpose, sha256.Size)
	if err != nil {
		panic(err) // happens only for a length that HKDF-SHA256 cannot produce
	}
	return key
}

// adminPrefix distinguishes the admin token from the access tokens that a cluster issues.
const adminPrefix = "sa_"

// AdminToken returns the bearer token that proves knowledge of a secret. It reveals nothing about the secret.
func AdminToken(secret []byte) string {
	return adminPrefix + hex.EncodeToString(Key(secret, "starling admin token v1"))
}

// SigningKeys derives from each secret the key that signs derived access tokens. Callers should cache the result.
func (s Set) SigningKeys() [][]byte {
	keys := make([][]byte, len(s))
	for i, one := range s {
		keys[i] = Key(one, "starling derived token v1")
	}
	return keys
}

// Admins holds the admin token of each secret in a set.
type Admins []string

// Admins derives the admin token of each secret. That costs about as much as serving a request, so callers
// should cache the result.
func (s Set) Admins() Admins {
	tokens := make(Admins, len(s))
	for i, one := range s {
		tokens[i] = AdminToken(one)
	}
	return tokens
}

// Token joins the admin tokens into one bearer token, which every node that knows any of the secrets accepts.
// During a rotation, a node may know only the old or only the new secret.
func (a Admins) Token() string { return strings.Join(a, ".") }

// maxAdmins limits the work of [Admins.Has]. A client may join several admin tokens with dots (see
// [Admins.Token]), and Has splits them into at most this many parts.
const maxAdmins = 8

// Has reports whether a bearer token is one of the admin tokens. If it consists of several tokens joined by
// [Admins.Token], one match is enough.
func (a Admins) Has(token string) bool {
	match := 0
	for _, part := range strings.SplitN(token, ".", maxAdmins) {
		for _, one := range a {
			match |= subtle.ConstantTimeCompare([]byte(one), []byte(part))
		}
	}
	return match == 1
}

// Use records which secret a node uses, by fingerprint. A node switches to a new secret only once all nodes
// know it, because they must accept what it signs.
type Use struct {
	Now string `json:"now"` // fingerprint of the secret in use; empty before the first use
	// Ended maps the fingerprints of earlier secrets to the time at which the node stopped using them.
	Ended map[string]time.Time `json:"ended,omitempty"`
}

// Order returns the secrets from a node's secret file, with the secret that the node should use moved to the
// front. The node keeps its current secret (u.Now) as long as the file contains it. A new node picks the last
// secret in the file, because the other nodes have known that secret longest.
func (u Use) Order(file Set) Set {
	used := slices.IndexFunc(file, func(one []byte) bool { return Fingerprint(one) == u.Now })
	switch {
	case u.Now == "":
		used = len(file) - 1
	case used < 0:
		used = 0
	}
	return slices.Concat(file[used:used+1], file[:used], file[used+1:])
}

// Next chooses the secret that the node uses from now on, and returns u updated with that choice. The node
// switches to the first secret in its secret file once all nodes have that secret, which the caller signals
// with known=true. Until then, the node uses the secret that [Use.Order] puts first.
func (u Use) Next(file Set, known bool, now time.Time) Use {
	next := Fingerprint(u.Order(file)[0])
	if known {
		next = Fingerprint(file[0])
	}
	if next == u.Now {
		return u
	}
	ended := map[string]time.Time{}
	for name, at := range u.Ended {
		if name != next {
			ended[name] = at
		}
	}
	if u.Now != "" {
		ended[u.Now] = now
	}
	return Use{Now: next, Ended: ended}
}

// Equal reports whether both sets have the same secrets in the same order.
func (s Set) Equal(other Set) bool { return slices.EqualFunc(s, other, bytes.Equal) }
