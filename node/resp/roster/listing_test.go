package roster

import (
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

func makeRoster(names string) *Roster {
	r := &Roster{PrimaryEpoch: 5}
	for _, name := range names {
		r.Ready = append(r.Ready, Node{ID: kv.NodeID(name), Host: string(name)})
	}
	ready := make([]status, len(r.Ready))
	for i, n := range r.Ready {
		ready[i].node = n
	}
	r.Primary, r.Slots = r.Ready[0], divideSlots(ready)
	return r
}

func TestChooseReply(t *testing.T) {
	tagged := Listing{HasSlot: true, Slot: SlotCount - 1}
	for _, c := range []struct {
		issued  string
		listing Listing
		want    string // for the ready nodes a, b and c: All, Refresh or nothing
	}{
		{"", Listing{}, "A--"},
		{"abc", Listing{ConnectEpoch: 1}, "A--"},
		{"abc", tagged, "--A"},
		{"ab abc", tagged, "-AA"},
		{"cab ab abc", Listing{}, "A--"},
		{"bc abc", Listing{}, "AR-"},
		{"abc bc", Listing{}, "AR-"},
		{"bc", Listing{ClientIP: "warned"}, "AA-"},
		{"bc", Listing{ClientIP: "refreshed", ConnectEpoch: 5}, "A--"},
		{"bc", Listing{ClientIP: "refreshed", ConnectEpoch: 4}, "AR-"},
	} {
		r := makeRoster("abc")
		r.history.clients = map[string]clientState{"warned": clientWarned, "refreshed": clientRefreshed}
		for list := range strings.FieldsSeq(c.issued) {
			r.history = r.history.mergeWith(summarizeList(makeRoster(list)))
		}
		got := make([]byte, 0, len(r.Ready))
		for _, r.Self = range r.Ready {
			got = append(got, "-AR"[r.ChooseReply(c.listing)])
		}
		if string(got) != c.want {
			t.Errorf("%+v: %s", c, got)
		}
	}
}

func TestFullHistoryListsAllKeys(t *testing.T) {
	many := listHistory{nodes: map[string]nodeHistory{}, clients: map[string]clientState{}}
	for i := range maxHistoryEntries + 1 {
		many.nodes[strconv.Itoa(i)], many.clients[strconv.Itoa(i)] = nodeHistory{}, clientWarned
	}
	r := makeRoster("ab")
	r.Self, r.history = r.Ready[1], r.history.mergeWith(many)
	if _, err := decodeStatus(1, status{history: &r.history}.encode()); err != nil || r.ChooseReply(Listing{}) != ListAll {
		t.Error(r.ChooseReply(Listing{}), err)
	}
}

// A list from a healthy cluster names the spare, so it stays valid when that node has become the primary.
func TestListWithSpareNeedsNoRefresh(t *testing.T) {
	var history listHistory
	for _, names := range []string{"abc", "bca", "cab"} {
		r := makeRoster(names)
		r.Slots = planSlots(nil, []status{{node: r.Ready[0]}, {node: r.Ready[1]}, {node: r.Ready[2]}})
		if owners := r.AddSpareSlots().ListOwners(); len(r.Slots.ListOwners()) != 2 || len(owners) != 3 {
			t.Fatalf("%s: the list names %v", names, owners)
		}
		history = history.mergeWith(summarizeList(r))
		r.history = history
		for _, r.Self = range r.Ready {
			if got := r.ChooseReply(Listing{}); got == RequestRefresh || (got == ListAll) != (r.Self == r.Primary) {
				t.Errorf("%s: the reply of %s is %v", names, r.Self.Host, got)
			}
		}
	}
}

func TestOnlyFirstListWaitsForMissingNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker := startNetwork(t, clusterMode, clusterMode).findTracker(1)
		for _, want := range []time.Duration{time.Second, 0} {
			start := time.Now()
			if tracker.AwaitFormed(t.Context(), time.Second); time.Since(start) != want {
				t.Errorf("waited %v, want %v", time.Since(start), want)
			}
			tracker.RecordList(tracker.Current(), "ip")
		}
	})
}

func TestNodesShareListsAndRefreshes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := startNetwork(t, clusterMode, clusterMode, clusterMode)
		seed, other := w.findTracker(2), w.findTracker(3)
		expectReply := func(want ListingReply) {
			t.Helper()
			seed.AwaitSettled(t.Context(), time.Second)
			if got := other.AwaitSettled(t.Context(), time.Second).ChooseReply(Listing{ClientIP: "ip"}); got != want {
				t.Errorf("reply %d, want %d", got, want)
			}
		}
		expectReply(ListNothing)
		seed.RecordList(&Roster{Slots: divideSlots([]status{{node: other.Current().Self}})}, "ip")
		seed.RecordList(seed.Current(), "ip")
		expectReply(RequestRefresh)
		other.RecordWarning("ip")
		expectReply(ListAll)
		seed.RecordList(seed.Current(), "ip")
		expectReply(ListNothing)
		w.unwell.Store(kv.NodeID(1), true)
		w.expectAfter(time.Second, "23/2")
		expectReply(RequestRefresh)
	})
}
