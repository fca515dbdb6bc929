package rebalance

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/wire/wiretest"
	"github.com/starling-kv/starling/ring"
)

func FuzzMessages(f *testing.F) {
	word := Word{
		ViewDigest: 1, Active: []ring.Hash{{3}, {4}}, Proposed: ring.Hash{5}, View: []byte("view"), Prospect: []byte("prospect"),
		Proposal: ProposalUpdate{Hash: ring.Hash{6}, Adopted: true, Pauses: 300}, WantsState: true, Missing: []ring.Hash{{7}}, Ready: true,
	}
	status := Status{View: 1, Ahead: 2, Start: 3, Synced: true, Free: 4, Widest: 5, Progress: Progress{
		To: ring.Hash{5}, Left: 7, Age: time.Hour, Waits: []Blocker{{Node: 2, Reason: Silent, For: time.Second}},
	}}
	wiretest.Fuzz(f,
		wiretest.Message(DecodeWord, word),
		wiretest.Message(DecodeStatus, status),
		wiretest.Message(DecodeReply, Reply{Status: status, Knows: word}),
	)
}
