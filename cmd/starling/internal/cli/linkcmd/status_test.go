package linkcmd

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/link/setup"
)

func TestWaitFailsIfLinkIsRemoved(t *testing.T) {
	w := linkWait{isEnabled: true}
	for _, links := range [][]setup.LinkStatus{{{ID: "1"}}, nil} {
		if mayPass, err := w.findProblem(setup.LinkList{Links: links}, time.Now()); err == nil || mayPass != (links != nil) {
			t.Error(links, mayPass, err)
		}
	}
}

func TestWaitCoversRelayedWrites(t *testing.T) {
	w, lag := linkWait{isEnabled: true, roundBegan: time.Now()}, &setup.LinkProgress{LagSeconds: 60}
	list := setup.LinkList{Links: []setup.LinkStatus{{ID: "1", Incoming: lag}, {ID: "2", Incoming: lag}}}
	for i, age := range []time.Duration{time.Hour, 0, time.Hour, 0, time.Hour} {
		if _, err := w.findProblem(list, time.Now().Add(age)); (err == nil) != (i == 4) {
			t.Errorf("response %d: %v", i, err)
		}
	}
}

func TestOnlyWaitFailsOnPausedOrMissingLink(t *testing.T) {
	paused := setup.LinkProgress{Obstacle: "paused"}
	for _, links := range [][]setup.LinkStatus{nil, {{Outgoing: paused}}, {{Incoming: &paused}}} {
		for _, w := range []linkWait{{isEnabled: true}, {}} {
			if mayPass, err := w.findProblem(setup.LinkList{Links: links}, time.Now()); mayPass || (err != nil) != w.isEnabled {
				t.Error(links, w.isEnabled, mayPass, err)
			}
		}
	}
}
