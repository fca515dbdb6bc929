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
		wiretest.Of(DecodeProcedure, Procedure.Encode, Procedure{RESP3: true, Args: [][]byte{[]byte("incr"), []byte("n")}}),
		wiretest.Of(decodeClaim, Claim.Encode, Claim{Ticket: waitqueue.Ticket{Node: 1, Number: 300}, Since: 5}),
		wiretest.Decoder(decodeSubscriberCounts, subscriberCounts{"b": {"news": 2}}.encode()),
		wiretest.Decoder(func(b []byte) (WaitStatus, error) {
			s, _ := DecodeWaitStatus(b)
			return s, nil
		}, WaitStatus{Home: 1, Visit: 2, Since: 3, LastID: "1-1"}.encode()),
	)
}

// FuzzGlob checks the prefix by which KEYS and SCAN narrow their search: a name
// that matches without having the prefix would be missed.
func FuzzGlob(f *testing.F) {
	for _, pattern := range []string{"user:*", `a\*b?`, "h[^a-e]llo", `[\]]*[`, `a\`} {
		f.Add([]byte(pattern), []byte("user:1"))
	}
	f.Fuzz(func(t *testing.T, pattern, name []byte) {
		if Match(pattern, name) && !bytes.HasPrefix(name, []byte(LiteralPrefix(pattern))) {
			t.Fatalf("%q matches %q without the prefix %q", name, pattern, LiteralPrefix(pattern))
		}
	})
}
