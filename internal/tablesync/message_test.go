package tablesync

import (
	"encoding/hex"
	"errors"
	"testing"
)

// letters is a test table that merges to the highest letter.
type letters string

func (l letters) Merge(o letters) letters { return max(l, o) }

func (l letters) Append(dst []byte) []byte { return append(dst, l...) }

func (l letters) Digest() uint64 {
	if l == "" {
		return 0
	}
	return uint64(l[0])
}

var decode = Decoder(func(b []byte) (letters, error) {
	if len(b) > 1 {
		return "", errors.New("no letter")
	}
	return letters(b), nil
})

func TestMessages(t *testing.T) {
	const local letters = "b"
	for name, c := range map[string]struct {
		word  Message[letters]
		whole bool
	}{
		"same digest":             {Message[letters]{Digest: local.Digest()}, false},
		"different digest":        {Message[letters]{}, true},
		"same digest, with table": {Message[letters]{Digest: local.Digest(), Table: local}, false},
	} {
		request, err := decode(append(c.word.Append(nil), "of a later release"...))
		if err != nil || request != c.word {
			t.Errorf("%s: decoded %+v, %v", name, request, err)
		}
		if got := Reply(local, request); got.Digest != local.Digest() || (got.Table != "") != c.whole {
			t.Errorf("%s: wrong reply %+v", name, got)
		}
	}
	for name, b := range map[string][]byte{
		"empty": nil, "unknown version": {9, 0, 0, 0, 0, 0, 0, 0, 0, 0}, "truncated": Reply(local, Message[letters]{}).Append(nil)[:9],
		"invalid table": {1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 'a', 'b'},
	} {
		if m, err := decode(b); err == nil {
			t.Errorf("%s: decoded as %+v, want an error", name, m)
		}
	}
}

// The encoding must not change, because nodes of other releases decode it.
func TestGolden(t *testing.T) {
	for want, m := range map[string]Message[letters]{
		"01000000000000006200":   {Digest: 'b'},
		"0100000000000000620162": {Digest: 'b', Table: "b"},
	} {
		if got := hex.EncodeToString(m.Append(nil)); got != want {
			t.Errorf("%+v: %s, want %s", m, got, want)
		}
	}
}
