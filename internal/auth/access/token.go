package access

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
	"time"
)

const (
	// tokenPrefix tells access tokens from other texts, for people and for programs that look
	// for secrets where none belong.
	tokenPrefix = "st_"
	nameBytes   = 4
	nameLength  = len(tokenPrefix) + 2*nameBytes
	// RandomBytes is how many random bytes [NewText] takes.
	RandomBytes = nameBytes + 24
)

// NewText returns the text of a new token.
func NewText(random [RandomBytes]byte) string { return tokenPrefix + hex.EncodeToString(random[:]) }

// NameOf returns the beginning of a token by which people name it. It tells nothing of the
// rest. A name is its own name.
func NameOf(text string) string { return text[:min(len(text), nameLength)] }

// IsName reports whether a text can be the name of a token.
func IsName(text string) bool {
	_, err := hex.DecodeString(strings.TrimPrefix(text, tokenPrefix))
	return len(text) == nameLength && strings.HasPrefix(text, tokenPrefix) && err == nil
}

// Hash is the SHA-256 of the text of a token: what nodes keep in its place.
type Hash [sha256.Size]byte

// HashOf returns the hash of a token.
func HashOf(text []byte) Hash { return sha256.Sum256(text) }

// Token is what a table says of one token.
type Token struct {
	Grant

	Name    string // how its text begins
	Made    time.Time
	Revoked bool // for good; nothing else but the name and its end is kept then

	later string // the fields that a later release has added, as they came
}

// ended reports whether a token that ends has done so for some time.
func (t Token) ended(now time.Time, since time.Duration) bool {
	return !t.Until.IsZero() && !now.Before(t.Until.Add(since))
}

// merge returns the entry that all nodes keep of two for one token. They differ in that one
// is revoked; anything else is damage, for which any rule will do that is one.
func (t Token) merge(o Token) Token {
	if t.Revoked == o.Revoked && string(o.append(nil)) > string(t.append(nil)) || !t.Revoked && o.Revoked {
		return o
	}
	return t
}
