package watch

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

func TestCursorRoundTrip(t *testing.T) {
	c := Cursor{Delivered: singlePosition(1, 5).Merge(singlePosition(2, 7)), Until: singlePosition(2, 9), Next: 300}
	ring := vclock.NewKeyring([]byte("secret"), nil, time.Now)
	token, err := ring.Open(ring.Seal(c.Token(), "watch/b", "a"), "watch/b", "a")
	if got := CursorFromToken(token); err != nil || !got.Delivered.Equal(c.Delivered) || !got.Until.Equal(c.Until) || got.Next != c.Next {
		t.Errorf("%v came back as %v, %v", c, got, err)
	}
}

func TestMessages(t *testing.T) {
	n := []kv.News{newReport("ann", 1, 10), newReport("bob", 1<<60, 20)}
	reply := ScanReply{Changes: n, Next: 70_000, Until: 5, History: RemovalHistory{Floor: 3, Reaped: map[uint16]kv.Moment{7: 4}}}
	b := reply.Append(nil)
	got, err := DecodeScanReply(b)
	if err != nil || string(got.Append(nil)) != string(b) || got.Changes[1].At != 1<<60 {
		t.Errorf("%+v came back as %+v, %v", reply, got, err)
	}
	for i := range b {
		if _, err := DecodeScanReply(b[:i]); err == nil {
			t.Errorf("a reply truncated to %d of %d bytes was accepted", i, len(b))
		}
	}
}

// FuzzMessages fuzzes the decoders of this package's messages. It omits cursors, which are sent as signed
// tokens and are fuzzed in package vclock.
func FuzzMessages(f *testing.F) {
	some := []kv.News{newReport("ann", 1, 10), newReport("bob", 1<<60, 20)}
	wiretest.Fuzz(f,
		wiretest.Message(DecodeChangesRequest, ChangesRequest{Bucket: "b", Since: 300, Wait: time.Second}),
		wiretest.Message(DecodeChangesReply, ChangesReply{Changes: some, Until: 5, Floor: 1, Complete: true, Gap: 4}),
		wiretest.Message(DecodeScanRequest, ScanRequest{Bucket: "b", Prefix: "a", Since: 3, Next: 70_000, Keys: []kv.Key{some[0].Key}}),
		wiretest.Message(DecodeScanReply, ScanReply{
			Changes: some, Next: 9,
			History: RemovalHistory{Floor: 3, Reaped: map[uint16]kv.Moment{7: 4}, Gaps: map[uint16]kv.Moment{8: 5}},
		}),
	)
}
