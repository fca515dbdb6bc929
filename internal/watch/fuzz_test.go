package watch

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/wire/wiretest"
	"github.com/starling-kv/starling/kv"
)

// FuzzMessages does not cover cursors, which are sent as sealed tokens and are fuzzed in package vclock.
func FuzzMessages(f *testing.F) {
	some := []kv.News{newReport("ann", 1, 10), newReport("bob", 1<<60, 20)}
	wiretest.Fuzz(f,
		wiretest.Message(DecodeNewsRequest, NewsRequest{Bucket: "b", Since: 300, Wait: time.Second}),
		wiretest.Message(DecodeNewsReply, NewsReply{News: some, Until: 5, Floor: 1, Whole: true}),
		wiretest.Message(DecodeScanRequest, ScanRequest{Bucket: "b", Prefix: "a", Since: 3, Next: 70_000, Keys: []kv.Key{some[0].Key}}),
		wiretest.Message(DecodeScanReply, ScanReply{News: some, Next: 9, Memory: RemovalHistory{Floor: 3, Forgot: map[uint16]kv.Moment{7: 4}}}),
	)
}
