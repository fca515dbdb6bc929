package clienttest

import (
	"context"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// loneSessions lets the only member serve sessions. It has no peers to merge from, so every read is a quorum read. It
// implements [session.Node], and the coordinator's interface for sessions.
type loneSessions struct {
	view  ring.View
	clock *kv.Clock
}

func (s loneSessions) View() ring.View { return s.view }

func (s loneSessions) Digest() uint64 { return s.view.Digest() }

func (s loneSessions) ReadClock() (kv.HLC, error) { return s.clock.Now(), nil }

func (loneSessions) CheckSupport() error { return nil }

func (loneSessions) Epoch() uint64 { return 0 }

func (loneSessions) IsIntact(uint16) bool { return true }

func (loneSessions) SyncChanges(context.Context) (kv.Moment, error) { return 0, nil }

func (loneSessions) MergeFrom(context.Context, kv.NodeID, []uint16) []uint16 { return nil }
