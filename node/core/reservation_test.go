package core

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// agreeingPeers confirms every round.
type agreeingPeers struct{ reap.Peers }

func (agreeingPeers) Confirm(context.Context, kv.NodeID, reap.Request) (reap.Reply, error) {
	return reap.Reply{}, nil
}

// A reaper has a reservation, and member 2 then fails. Only the rounds that need no new reservation can begin.
func TestWhichRoundsNeedAReservation(t *testing.T) {
	errDown := errors.New("down")
	for name, tc := range map[string]struct {
		round reap.Request
		want  error
	}{
		"the next round":         {reap.Request{Number: 20}, nil},
		"the range is used up":   {reap.Request{Number: 11 + reservationSize}, errDown},
		"below the range":        {reap.Request{Number: 9}, errDown},
		"another partition":      {reap.Request{Number: 20, Partition: 1}, errDown},
		"a member has restarted": {reap.Request{Number: 20, Starts: 1}, errDown},
		"a member was removed":   {reap.Request{Number: 20, View: 1}, errDown},
	} {
		errs := make(map[kv.NodeID]error)
		p := &reservingPeers{
			Peers: agreeingPeers{}, held: make(map[uint16]reservation),
			members: func() []kv.NodeID { return []kv.NodeID{1, 2, 3} },
			reserve: func(_ context.Context, at kv.NodeID, _ uint16, _ uint64) (uint64, error) { return 9, errs[at] },
		}
		if _, err := p.Confirm(t.Context(), 1, reap.Request{Number: 10}); err != nil {
			t.Fatal(err)
		}
		errs[2] = errDown
		if _, err := p.Confirm(t.Context(), 1, tc.round); !errors.Is(err, tc.want) {
			t.Errorf("%s: got error %v, want %v", name, err, tc.want)
		}
		missing := p.addMissing(reap.Stats{BlockedSince: time.Unix(1, 0)}).Missing
		if tc.want != nil && !slices.Equal(missing, []kv.NodeID{2}) {
			t.Errorf("%s: the statistics blame %v, want member 2", name, missing)
		}
	}
}
