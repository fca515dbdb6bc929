package peer

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/wire/wiretest"
)

func FuzzSmallMessages(f *testing.F) {
	wiretest.Fuzz(f,
		wiretest.Message(decodePublication, Publication{Bucket: "b", Channel: []byte("news"), Message: []byte("hello")}),
		wiretest.Message(decodeBatches, Batches{{ID: 7, Bucket: "b", Parts: [][]byte{[]byte("news"), []byte("hello")}}}),
		wiretest.Message(decodeScriptRequest, ScriptRequest{Verb: ScriptLoad, Text: "return 1"}),
		wiretest.Message(decodeHeartbeat, Visit{Number: 300, Gone: []uint64{1, 1 << 40}}),
		wiretest.Message(decodeClocks, Clocks{Machine: time.Unix(1_700_000_000, 0), Hybrid: 300, Run: true}),
		wiretest.Message(decodeLagReply, lagReply(time.Millisecond)),
		wiretest.Message(decodeBoolReply, boolReply(true)),
		wiretest.Of(decodeNumbers, func(n []PartitionNumber) []byte { return partitionNumbers(n).Append(nil) }, []PartitionNumber{{Partition: 1, Number: 300}}),
		wiretest.Decoder(func(b []byte) (bool, error) { return true, decodeStaleDigest(b) }),
	)
}
