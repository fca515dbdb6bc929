package reap

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/kv"
)

func TestPartitionsShareMessages(t *testing.T) {
	c := newCluster(t, 3)
	view := viewOf(t, 3, 128)
	for _, h := range c.hosts {
		h.view = view
	}
	r, h := c.newReaper(1)
	for p := range uint16(view.Partitions()) {
		c.putAll(p, deleted, keysOf(view, p, 1)...)
	}
	other, calls := c.hosts[h.id%3], 0
	other.records[kv.Slot{Partition: 1, Key: keysOf(view, 1, 1)[0]}] = older // fails one round, but not its batch
	c.before = func(to kv.NodeID, _ string) error {
		if to == other.id {
			calls++
		}
		return nil
	}
	r.runCycle(t.Context())
	s := r.Stats()
	if s.Rounds <= MaxRounds || s.Reaped != s.Rounds-1 || c.countRecords() != 3*(view.Partitions()-int(s.Reaped)) {
		t.Errorf("%d records are left after %+v", c.countRecords(), s)
	}
	if calls != 6 {
		t.Errorf("a member received %d calls, want three for each of two batches", calls)
	}
}

// A member that is down has pledged one of the two buckets in a partition.
func TestPledgeExcusesOnlyItsBucket(t *testing.T) {
	c := newCluster(t, 4)
	r, h := c.newReaper(1)
	down, ordinary := h.view.Owners(1, 4)[3], kv.Key{Bucket: "ordinary", Name: "k"}
	for i := 0; h.view.Partition(ordinary.Hash()) != 1; i++ {
		ordinary.Name = fmt.Sprint("k", i)
	}
	c.putAll(1, deleted, append(keysOf(h.view, 1, 4), ordinary)...)
	clear(c.hosts[down-1].records)
	c.unreachable[down] = true
	for _, h := range c.hosts {
		h.pledges = h.pledges.Put(down, 1, pledge.Scope{"b": pledge.SelectPartitions(partitions, func(p uint16) bool { return p == 1 })})
	}
	got, err := r.Reap(t.Context(), 1)
	if err == nil || got.Narrow != 1 || got.Reaped != 4 || c.countRecords() != 3 || !slices.Equal(got.Avoidable, []string{"ordinary"}) {
		t.Errorf("%+v, %v, %d records left", got, err, c.countRecords())
	}

	// The member may have held a copy between two equal pledges.
	informed := c.hosts[h.view.Owners(1, 2)[1]-1]
	informed.pledges = informed.pledges.Put(down, 1, informed.pledges.Get(down).Excluded)
	c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
	if got, _ := r.Reap(t.Context(), 1); got.Confirmed != 0 {
		t.Errorf("a participant that knows a later pledge has confirmed: %+v", got)
	}
}

func TestWhichRoundsNeedAReservation(t *testing.T) {
	held := reservation{first: 10, limit: 20, members: []kv.NodeID{1, 2, 3}}
	for name, tc := range map[string]struct {
		round   Request
		other   kv.NodeID
		starts  uint64
		covered bool
	}{
		"the next round":         {Request{Number: 20}, 2, 0, true},
		"the range is used up":   {Request{Number: 21}, 2, 0, false},
		"below the range":        {Request{Number: 9}, 2, 0, false},
		"another participant":    {Request{Number: 20}, 4, 0, false},
		"a member has restarted": {Request{Number: 20}, 2, 1, false},
		"a member was removed":   {Request{Number: 20, View: 1}, 2, 0, false},
	} {
		if got := held.covers(newRound(1, []kv.NodeID{tc.other}, tc.round), func([]kv.NodeID) uint64 { return tc.starts }); got != tc.covered {
			t.Errorf("%s: covered is %t", name, got)
		}
	}
}

func TestFailedReservationNamesTheMember(t *testing.T) {
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	other := h.id%3 + 1
	c.putAll(1, deleted, keysOf(h.view, 1, 1)...)
	c.before = func(to kv.NodeID, what string) error { return lostAt(to == other && what == "reserve") }
	if got, err := r.Reap(t.Context(), 1); !errors.Is(err, errLost) || !slices.Equal(got.Missing, []kv.NodeID{other}) || h.number[1] != 0 {
		t.Errorf("%+v, %v, number %d", got, err, h.number[1])
	}
}
