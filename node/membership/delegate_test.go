package membership

import (
	"errors"
	"testing"

	"github.com/starling-kv/starling/ring"
)

// fixedBinder is a Binder that is already bound to a cluster.
type fixedBinder ring.ClusterID

func (b fixedBinder) Cluster() (ring.ClusterID, bool) { return ring.ClusterID(b), true }

func (fixedBinder) Bind(ring.ClusterID) error { return errors.New("already bound") }

// A gossip state exchange must include the ring layouts only during a join, or if a live node has different
// ones.
func TestStateCarriesViewIfNeeded(t *testing.T) {
	id := ring.ClusterID{7}
	l, err := ring.Compute(id, 1, []ring.Member{{ID: 1, Name: "n1", Address: "n1:1", Weight: 1}}, 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	view, err := ring.View{}.With(l)
	if err != nil {
		t.Fatal(err)
	}
	views := &Views{binder: fixedBinder(id)}
	views.durable.Store(&view)
	d := delegate{&Gossip{cfg: Config{Name: "n1", ID: 1}, views: views, table: newPeerTable(nil)}}
	for _, tt := range []struct {
		what  string
		other Peer
		join  bool
		whole bool
	}{
		{"same view everywhere", Peer{Name: "n2", ViewDigest: view.Digest()}, false, false},
		{"join", Peer{Name: "n2", ViewDigest: view.Digest()}, true, true},
		{"a live node has a different view", Peer{Name: "n2", ViewDigest: 5}, false, true},
		{"a dead node has a different view", Peer{Name: "n2", ViewDigest: 5, State: Dead}, false, false},
	} {
		d.table.putPeer(tt.other)
		s, err := decodeState(d.LocalState(tt.join))
		if err != nil || s.digest != view.Digest() || s.cluster != id {
			t.Errorf("%s: %+v, %v", tt.what, s, err)
		}
		if whole := len(s.view) > 0; whole != tt.whole {
			t.Errorf("%s: state includes the view: %v", tt.what, whole)
		}
	}
}

// Gossip receives an overruled view and the members' view before it stores either. Their merge would look like the end of
// the members' current change.
func TestInboxDropsAnOverruledView(t *testing.T) {
	must := func(v ring.View, err error) ring.View {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
	var layouts [3]*ring.Layout
	var all ring.View
	for i := range layouts {
		l, err := ring.Compute(ring.ClusterID{7}, uint64(i+1), []ring.Member{{ID: 1, Name: "n1", Address: "n1:1", Weight: 1}}, 1, nil)
		if err != nil {
			t.Fatal(err)
		}
		layouts[i], all = l, must(all.With(l))
	}
	overruled := must(must(ring.View{}.With(layouts[0])).Withdraw(layouts[1]))
	changing := must(all.Retire(layouts[0].Hash()))
	for _, order := range [][2]ring.View{{overruled, changing}, {changing, overruled}} {
		var inbox viewInbox
		inbox.addView(order[0])
		inbox.addView(order[1])
		if got := inbox.takeView(); got.Digest() != changing.Digest() {
			t.Errorf("the inbox has %d active layouts, want both", len(got.Active()))
		}
	}
}
