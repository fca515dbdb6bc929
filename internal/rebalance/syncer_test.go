package rebalance

import (
	"reflect"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/ring"
)

func TestSyncMessageRoundTrip(t *testing.T) {
	for _, w := range []SyncMessage{
		{ViewDigest: 1, ProspectDigest: 2, Active: []ring.Hash{{3}}},
		{
			ViewDigest: 1, Active: []ring.Hash{{3}, {4}}, Proposed: ring.Hash{5}, View: []byte("view"), Prospect: []byte("prospect"),
			Proposal: ProposalUpdate{Hash: ring.Hash{6}, Adopted: true, Pauses: 300}, WantsState: true, Missing: []ring.Hash{{7}}, Ready: true,
		},
	} {
		b := w.Append(nil)
		got, err := DecodeSyncMessage(b)
		if len(w.View) == 0 {
			got.View, got.Prospect = nil, nil
		}
		if err != nil || !reflect.DeepEqual(got, w) {
			t.Errorf("%+v became %+v, %v", w, got, err)
		}
		for n := range b {
			if _, err := DecodeSyncMessage(b[:n]); err == nil {
				t.Errorf("a message truncated to %d of %d bytes was accepted", n, len(b))
			}
		}
	}
}

// When a proposed ring layout is activated or paused, nodes that already hold it must receive only its hash,
// not the whole layout.
func TestProposalUpdates(t *testing.T) {
	w := newFakeCluster(t, 3, 4)
	before, _ := w.nodes[1].Known()
	next, err := before.Succeed(append(w.nodes[1].Newcomers(), before.Members()...))
	if err != nil {
		t.Fatal(err)
	}
	after, err := before.With(next)
	if err != nil {
		t.Fatal(err)
	}
	holds := layoutState{before, ring.Prospect{Proposed: next}}
	for name, now := range map[string]layoutState{
		"adopted": {view: after}, "paused": {before, ring.Prospect{Proposed: next, Pauses: 1}},
	} {
		asks := holds.summary()
		asks.Missing = holds.missingLayouts(now.summary())
		status := now.deltaFor(asks)
		if size := len(status.Append(nil)); size > len(next.Append(nil)) {
			t.Errorf("%s: the reply has %d bytes, more than the layout itself", name, size)
		}
		said, err := holds.decodeMessage(status)
		if err != nil {
			t.Fatal(err)
		}
		view, err := holds.view.Merge(said.view)
		if err != nil {
			t.Fatal(err)
		}
		if got := (layoutState{view, holds.prospect.Merge(said.prospect).Under(view)}); !got.matchesDigests(now.summary()) {
			t.Errorf("%s: the states still differ after the reply", name)
		}
	}
}

func TestLayoutIsRequestedOnce(t *testing.T) {
	var c layoutRequest
	now, layout := time.Unix(1, 0), ring.Hash{1}
	for i, want := range []bool{true, false, true} {
		if got := c.tryStart(layout, now.Add(time.Duration(i)*layoutRequestTimeout*2/3)); got != want {
			t.Errorf("request %d: tryStart = %v", i, got)
		}
	}
}

// A node that is not a member knows a layout as withdrawn. The members have completed the change to it, and may have begun
// the next one. The node must receive their complete view, and they must not take over the withdrawal.
func TestSyncWithOverruledNode(t *testing.T) {
	must := func(v ring.View, err error) ring.View {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
	withSuccessor := func(v ring.View) (ring.View, error) {
		next, err := v.Succeed(v.Members())
		if err != nil {
			return v, err
		}
		return v.With(next)
	}
	initial, _ := newFakeCluster(t, 3, 4).nodes[1].Known()
	adopted := must(withSuccessor(initial))
	outsider := layoutState{view: must(initial.Withdraw(adopted.Newest()))}
	member := layoutState{view: must(withSuccessor(must(RetireOlder(adopted))))}
	receive := func(to, from layoutState) ring.View {
		request := to.summary()
		request.Missing = to.missingLayouts(from.summary())
		received, err := to.decodeMessage(from.deltaFor(request))
		return must(received.view, err)
	}
	completed := layoutState{view: must(RetireOlder(adopted))}
	midway := must(withSuccessor(adopted))
	withdrawnMidway := layoutState{view: must(adopted.Withdraw(midway.Newest()))}
	for name, tc := range map[string]struct{ winner, loser layoutState }{
		"the change is complete":       {completed, outsider},
		"the next change has begun":    {member, outsider},
		"the loser uses two layouts":   {layoutState{view: must(RetireOlder(midway))}, withdrawnMidway},
		"the loser is merely outdated": {completed, layoutState{view: adopted}},
	} {
		for _, pair := range [][2]layoutState{{tc.winner, tc.loser}, {tc.loser, tc.winner}} {
			got, err := ring.Prospect{}.Reconcile(pair[0].view, receive(pair[0], pair[1]), 0, 0)
			if got.Digest() != tc.winner.view.Digest() {
				t.Errorf("%s: the node with layout %d does not end up with the members' view (%v)", name, pair[0].view.Newest().Version(), err)
			}
		}
	}
}

func FuzzMessages(f *testing.F) {
	word := SyncMessage{
		ViewDigest: 1, Active: []ring.Hash{{3}, {4}}, Proposed: ring.Hash{5}, View: []byte("view"), Prospect: []byte("prospect"),
		Proposal: ProposalUpdate{Hash: ring.Hash{6}, Adopted: true, Pauses: 300}, WantsState: true, Missing: []ring.Hash{{7}}, Ready: true,
	}
	status := Status{View: 1, PendingView: 2, Start: 3, Synced: true, Free: 4, MaxN: 5, Progress: Progress{
		Target: ring.Hash{5}, Remaining: 7, Age: time.Hour, Blockers: []Blocker{{Node: 2, Reason: ReasonUnreachable, For: time.Second}},
	}}
	wiretest.Fuzz(f,
		wiretest.Message(DecodeSyncMessage, word),
		wiretest.Message(DecodeStatus, status),
		wiretest.Message(DecodeReply, Reply{Status: status, Message: word}),
	)
}
