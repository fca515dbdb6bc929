package vclock

import (
	"errors"
	"testing"
	"time"
)

func TestSessionTokens(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	newKeyring := func(secret string, others ...[]byte) *Keyring {
		return NewKeyring([]byte(secret), []byte("cluster"), func() time.Time { return now }, others...)
	}
	k, token := newKeyring("old"), "new"
	for _, timestamp := range []uint64{0, 9, 10, 255, 256, 1 << 63} {
		next := k.SealSession(timestamp)
		if got, err := newKeyring("new", []byte("old")).OpenSession(next); got != timestamp || err != nil || next <= token {
			t.Errorf("%d: %s follows %s, and opens as %d, %v", timestamp, next, token, got, err)
		}
		token = next
	}
	for i := range token {
		for _, bad := range []string{token[:i], token[:i] + string(token[i]^1) + token[i+1:]} {
			if _, err := k.OpenSession(bad); err == nil {
				t.Errorf("accepted %q", bad)
			}
		}
	}
	if _, err := newKeyring("other").OpenSession(token); !errors.Is(err, ErrTokenForged) {
		t.Errorf("with another secret: %v", err)
	}
	now = TokenExpiry(now)
	if _, err := k.OpenSession(token); !errors.Is(err, ErrTokenExpired) {
		t.Errorf("after the expiry: %v", err)
	}
}
