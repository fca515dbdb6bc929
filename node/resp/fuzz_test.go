package resp

import (
	"bytes"
	"testing"

	"github.com/starling-kv/starling/internal/wire/wiretest"
	"github.com/starling-kv/starling/node/resp/waitqueue"
)

// FuzzMessages covers the formats in which nodes pass commands on to each other.
func FuzzMessages(f *testing.F) {
	wiretest.Fuzz(f,
		wiretest.Of(decodeProgram, program.encode, program{resp3: true, args: [][]byte{[]byte("incr"), []byte("n")}}),
		wiretest.Of(decodeClaim, claim.encode, claim{Ticket: waitqueue.Ticket{Node: 1, Number: 300}, since: 5}),
		wiretest.Decoder(decodeAudience, audience{"b": {"news": 2}}.encode()),
		wiretest.Decoder(func(b []byte) (stand, error) {
			s, _ := decodeStand(b)
			return s, nil
		}, stand{home: 1, visit: 2, since: 3, last: "1-1"}.encode()),
	)
}

// FuzzGlob checks the prefix by which KEYS and SCAN narrow their search: a name
// that matches without having the prefix would be missed.
func FuzzGlob(f *testing.F) {
	for _, pattern := range []string{"user:*", `a\*b?`, "h[^a-e]llo", `[\]]*[`, `a\`} {
		f.Add([]byte(pattern), []byte("user:1"))
	}
	f.Fuzz(func(t *testing.T, pattern, name []byte) {
		if match(pattern, name) && !bytes.HasPrefix(name, []byte(literal(pattern))) {
			t.Fatalf("%q matches %q without the prefix %q", name, pattern, literal(pattern))
		}
	})
}
