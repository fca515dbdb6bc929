package core

import (
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Release 0.3 rejects tokens that name write attempts, so one member that may run it must prevent them.
func TestAttemptsAreWithheldFromOldMembers(t *testing.T) {
	type reply struct {
		upgraded bool
		err      error
	}
	old, upgraded, none := reply{}, reply{upgraded: true}, reply{err: errNodeDown}
	for name, c := range map[string]struct {
		replies         []reply
		connected, want bool
	}{
		"not asked yet":            {},
		"old":                      {replies: []reply{old}, connected: true},
		"old, then down":           {replies: []reply{old, none}},
		"down, then old":           {replies: []reply{none, old}},
		"down, and just connected": {replies: []reply{none}, connected: true},
		"down since the start":     {replies: []reply{none}, want: true},
		"old, then upgraded":       {replies: []reply{old, none, upgraded}, connected: true, want: true},
		"upgraded, then stalled":   {replies: []reply{upgraded, none}, connected: true, want: true},
	} {
		var releases memberReleases
		releases.recordReply(1, true, nil)
		for _, r := range c.replies {
			releases.recordReply(2, r.upgraded, r.err)
		}
		if got := releases.acceptAttempts([]ring.Member{{ID: 1}, {ID: 2}}, func(kv.NodeID) bool { return c.connected }); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
