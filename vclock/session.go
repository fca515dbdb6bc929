package vclock

import (
	"crypto/hmac"
	"encoding/binary"
	"encoding/hex"
	"slices"
	"strings"
)

// A session token consists of sessionPrefix, the timestamp and the signing key's epoch in hexadecimal, and the MAC. Tokens
// therefore sort by their timestamps, and after the word "new".
const (
	sessionPrefix    = "s1"
	sessionBodyBytes = 8 + 4
)

// SealSession returns the signed token for a session's timestamp. A later timestamp gives a larger string.
func (k *Keyring) SealSession(timestamp uint64) string {
	return k.signSession(timestamp, k.currentEpoch())
}

func (k *Keyring) signSession(timestamp uint64, epoch uint32) string {
	body := binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(make([]byte, 0, sessionBodyBytes), timestamp), epoch)
	mac := k.signingKey(epoch).computeMAC(body, "", "session") // no context has this MAC, because no bucket has an empty name
	text := hex.AppendEncode(append(make([]byte, 0, typicalTokenBytes), sessionPrefix...), body)
	return string(tokenText.AppendEncode(text, mac[:]))
}

// OpenSession verifies a token from [Keyring.SealSession], and returns its timestamp. An error is one of
// [ErrTokenMalformed], [ErrTokenForged] and [ErrTokenExpired].
func (k *Keyring) OpenSession(text string) (uint64, error) {
	rest, hasPrefix := strings.CutPrefix(text, sessionPrefix)
	if !hasPrefix || len(rest) != 2*sessionBodyBytes+tokenText.EncodedLen(macSize) {
		return 0, ErrTokenMalformed
	}
	body, err := hex.DecodeString(rest[:2*sessionBodyBytes])
	if err != nil {
		return 0, ErrTokenMalformed
	}
	timestamp, epoch := binary.BigEndian.Uint64(body), binary.BigEndian.Uint32(body[8:])
	hasSigned := func(by *Keyring) bool { return hmac.Equal([]byte(by.signSession(timestamp, epoch)), []byte(text)) }
	switch {
	case !hasSigned(k) && !slices.ContainsFunc(k.others, hasSigned):
		return 0, ErrTokenForged
	case k.hasExpired(epoch):
		return 0, ErrTokenExpired
	}
	return timestamp, nil
}
