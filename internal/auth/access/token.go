package access

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
	"time"
)

const (
	// tokenPrefix makes access tokens recognizable, both to people and to tools that scan for leaked secrets.
	tokenPrefix = "st_"
	nameBytes   = 4
	nameLength  = len(tokenPrefix) + 2*nameBytes
	// RandomBytes is the number of random bytes that [NewText] needs.
	RandomBytes = nameBytes + 24
)

// NewText returns the text of a new token.
func NewText(random [RandomBytes]byte) string { return tokenPrefix + hex.EncodeToString(random[:]) }

// NameOf returns the name of a token: a short prefix of its text that reveals nothing about the rest. Given a
// name, it returns that name.
func NameOf(text string) string { return text[:min(len(text), nameLength)] }

// IsName reports whether text has the form of a token name.
func IsName(text string) bool {
	_, err := hex.DecodeString(strings.TrimPrefix(text, tokenPrefix))
	return len(text) == nameLength && strings.HasPrefix(text, tokenPrefix) && err == nil
}

// Hash is the SHA-256 of a token's text. Nodes store the hash and never the text.
type Hash [sha256.Size]byte

// HashOf returns the hash of a token.
func HashOf(text []byte) Hash { return sha256.Sum256(text) }

// Token is the table entry of one access token.
type Token struct {
	Grant

	Name    string // public prefix of the token's text
	Created time.Time
	Revoked bool // cannot be undone; a revoked token keeps only its name and expiry
	// LastUsed is the start of the last hour in which a client presented the token, or one derived from it. It is zero if
	// no use is known. A use after the expiry is rounded down only to the second after the expiry.
	LastUsed time.Time

	unknownFields string // encoded fields added by a later release, preserved unchanged
}

// isExpired reports whether the token's expiry is at least the given duration in the past.
func (t Token) isExpired(now time.Time, since time.Duration) bool {
	return !t.Until.IsZero() && !now.Before(t.Until.Add(since))
}

// merge chooses between two entries for the same token. A revoked entry wins. Otherwise the greater encoding
// wins, which is the one with the later use. Release 0.5 applies the same rule, although it does not know that field.
func (t Token) merge(o Token) Token {
	if t.Revoked == o.Revoked && string(o.appendEncoding(nil)) > string(t.appendEncoding(nil)) || !t.Revoked && o.Revoked {
		return o
	}
	return t
}
