package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Names implements [message.Replicas]. The called node scans all its records to build the listing.
func (n *node) Names(ctx context.Context, to kv.NodeID, req message.ListRequest) (message.ListReply, error) {
	req = recode(n.world.t, req, message.DecodeListRequest)
	return roundTrip(ctx, n, to, "names", func(_ context.Context, peer *node) (message.ListReply, error) {
		if err := peer.checkFence(req.Fence); err != nil {
			return message.ListReply{}, err
		}
		return recode(n.world.t, peer.serveList(req), message.DecodeListReply), nil
	})
}

func (n *node) serveList(req message.ListRequest) (r message.ListReply) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for slot, rec := range n.slots {
		owned := n.view.Owns(n.id, ring.Partition(slot.Partition), req.N)
		if k := slot.Key; slot.Target == 0 && k.Bucket == req.Bucket && req.Covers(k.Name) && owned {
			values, _ := rec.Visible(req.At.Time())
			state := message.NameState{Name: k.Name, Digest: kv.Digest(k, kv.AppendRecord(nil, rec))}
			state.Values = len(values)
			r.Names = append(r.Names, state)
		}
	}
	slices.SortFunc(r.Names, func(a, b message.NameState) int { return cmp.Compare(a.Name, b.Name) })
	if r.More = len(r.Names) > req.Limit; r.More {
		r.Names = r.Names[:req.Limit]
	}
	if n.fault.recovering {
		for i := range n.view.Partitions() {
			r.OutOfSync = append(r.OutOfSync, uint16(i))
		}
	}
	return r
}

// listAll pages through a listing, and returns each key as "name:siblings".
func (n *node) listAll(l List) (string, error) {
	var b strings.Builder
	for {
		page, err := n.List(context.Background(), l)
		if err != nil {
			return "", err
		}
		for _, k := range page.Keys {
			fmt.Fprintf(&b, "%s:%d ", k.Name, k.Values)
		}
		if page.Next == "" {
			return strings.TrimSpace(b.String()), nil
		}
		if page.Next <= l.After {
			return "", errors.New("the listing makes no progress")
		}
		l.After = page.Next
	}
}

func (w *world) putKeys(bucket string, names ...string) {
	w.t.Helper()
	for _, name := range names {
		if _, err := w.nodes[0].Put(context.Background(), Put{Key: kv.Key{Bucket: bucket, Name: name}, Value: []byte("v")}); err != nil {
			w.t.Fatal(err)
		}
	}
	w.sleep(time.Second) // let the writes reach all replicas
}

func TestList(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		ctx := context.Background()
		w.putKeys("b", "a", "b", "ba", "c", "d", "e")
		w.putKeys("other", "x")
		gone, err := w.nodes[0].Get(ctx, Get{Key: kv.Key{Bucket: "b", Name: "c"}})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := w.nodes[0].Put(ctx, Put{Key: kv.Key{Bucket: "b", Name: "c"}, Tombstone: true, Token: gone.Token}); err != nil {
			t.Fatal(err)
		}
		w.putKeys("b", "d") // a second write without a context creates a sibling
		for _, n := range w.nodes {
			for _, tt := range []struct {
				ask  List
				want string
			}{
				{List{}, "a:1 b:1 ba:1 d:2 e:1"},
				{List{Limit: 2}, "a:1 b:1 ba:1 d:2 e:1"},
				{List{Prefix: "b"}, "b:1 ba:1"},
				{List{After: "b"}, "ba:1 d:2 e:1"},
				{List{Start: "b", End: "d", Limit: 1}, "b:1 ba:1"},
				{List{Siblings: true}, "d:2"},
				{List{Removed: true, Limit: 1}, "a:1 b:1 ba:1 c:0 d:2 e:1"},
				{List{Options: Options{R: All}}, "a:1 b:1 ba:1 d:2 e:1"},
				{List{Options: Options{N: 1, R: One}}, "a:1 b:1 ba:1 d:2 e:1"},
			} {
				tt.ask.Bucket = "b"
				if got, err := n.listAll(tt.ask); err != nil || got != tt.want {
					t.Errorf("%+v: %q, %v, want %q", tt.ask, got, err, tt.want)
				}
			}
		}
	})
}

// A listing includes every key that a quorum holds, even if one replica has missed the writes and another is
// unreachable, slow or not in sync.
func TestListWithFaults(t *testing.T) {
	for name, f := range map[string]nodeFault{
		"refused": {refused: true}, "silent": {silent: true}, "recovering": {recovering: true},
		"slow": {slow: 100 * time.Millisecond},
	} {
		runWorld(t, 4, func(w *world) {
			w.nodes[2].setFault(nodeFault{refused: true})
			w.putKeys("b", "a", "b", "c", "d", "e", "f", "g", "h")
			w.nodes[2].setFault(nodeFault{})
			w.nodes[1].setFault(f)
			for _, n := range []*node{w.nodes[0], w.nodes[2], w.nodes[3]} {
				if got, err := n.listAll(List{Bucket: "b", Limit: 3}); err != nil || got != "a:1 b:1 c:1 d:1 e:1 f:1 g:1 h:1" {
					t.Errorf("%s: %q, %v", name, got, err)
				}
			}
		})
	}
}

// More listings than the budget can hedge do without a silent node, whichever of the others it is.
func TestListAvoidsSilentNode(t *testing.T) {
	for silent := 1; silent <= 2; silent++ {
		runWorld(t, 3, func(w *world) {
			w.putKeys("b", "a")
			w.nodes[silent].setFault(nodeFault{silent: true})
			for i := range 2 * fanout.BudgetBurst {
				begun := time.Now()
				if got, err := w.nodes[0].listAll(List{Bucket: "b"}); err != nil || got != "a:1" || time.Since(begun) > 2*fanout.HedgeCap {
					t.Fatalf("listing %d returned %q and %v after %v", i, got, err, time.Since(begun))
				}
			}
		})
	}
}

// If all nodes are slow, hedges cannot help, and must add little load.
func TestSlowListingsAreRarelyHedged(t *testing.T) {
	const listings = 4 * fanout.BudgetBurst
	for _, tt := range []struct {
		first, others time.Duration
		mostHedges    uint64
	}{
		{first: 20 * time.Millisecond, others: 55 * time.Millisecond},
		{first: 100 * time.Millisecond, others: 100 * time.Millisecond, mostHedges: fanout.BudgetBurst + listings/fanout.CallsPerHedge},
	} {
		runWorld(t, 3, func(w *world) {
			w.nodes[0].setFault(nodeFault{slow: tt.first})
			w.nodes[1].setFault(nodeFault{slow: tt.others})
			w.nodes[2].setFault(nodeFault{slow: tt.others})
			lister := w.addNode(90, w.nodes[0].View())
			for range listings {
				if _, err := lister.listAll(List{Bucket: "b"}); err != nil {
					t.Fatal(err)
				}
			}
			if got := lister.Stats().Hedges; got > tt.mostHedges {
				t.Errorf("%+v: %d of %d listings were hedged", tt, got, listings)
			}
		})
	}
}

func TestListErrors(t *testing.T) {
	for _, tt := range []struct {
		fault nodeFault
		code  kv.Code
		tells string
	}{
		{nodeFault{refused: true}, kv.CodeQuorumUnreached, "n2 (connection refused)"},
		{nodeFault{silent: true}, kv.CodeTimeout, "n2 (no reply in time)"},
		{nodeFault{recovering: true}, kv.CodeQuorumUnreached, "n2 (not in sync"},
	} {
		runWorld(t, 3, func(w *world) {
			w.putKeys("b", "a")
			w.nodes[1].setFault(tt.fault)
			_, err := w.nodes[0].List(context.Background(), List{Bucket: "b", Options: Options{R: All}})
			e, ok := errors.AsType[*kv.Error](err)
			if !ok || e.Code != tt.code || !strings.Contains(e.Message, tt.tells) || e.Outcome != "" {
				t.Errorf("%+v: %v", tt.fault, err)
			}
		})
	}
	runWorld(t, 1, func(w *world) {
		for _, l := range []List{
			{},
			{Bucket: "a b"},
			{Bucket: "b", Limit: MaxList + 1},
			{Bucket: "b", Limit: -1},
			{Bucket: "b", Prefix: strings.Repeat("x", kv.MaxKeyBytes+1)},
			{Bucket: "b", Options: Options{R: quorum.Exactly(2)}},
		} {
			if _, err := w.nodes[0].List(context.Background(), l); err == nil {
				t.Errorf("%+v: no error", l)
			}
		}
	})
}

// A listing succeeds whether its coordinator knows an older or a newer ring layout than the other nodes.
func TestListUnderAnotherView(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.putKeys("b", "a", "b", "c")
		view := w.nodes[0].View()
		l := coordtest.Layout(t, 2, view.Newest(), coordtest.Members(4)...)
		next, err := view.With(l)
		if err != nil {
			t.Fatal(err)
		}
		w.addNode(4, next)
		for _, n := range []*node{w.nodes[0], w.nodes[3]} {
			if got, err := n.listAll(List{Bucket: "b"}); err != nil || got != "a:1 b:1 c:1" {
				t.Errorf("%q, %v", got, err)
			}
		}
	})
}

// A listing with a small limit must not take a round trip for each tombstone.
func TestListSkipsTombstonesInBulk(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		n := w.nodes[0]
		for i := range 100 {
			k := kv.Key{Bucket: "b", Name: fmt.Sprint("k", i)}
			put, err := n.Put(w.t.Context(), Put{Key: k, Value: []byte("v")})
			if err == nil {
				_, err = n.Put(w.t.Context(), Put{Key: k, Tombstone: true, Token: put.Token})
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		delayReplies := func(d time.Duration) {
			w.sleep(time.Second)
			w.nodes[1].setFault(nodeFault{slow: d})
			w.nodes[2].setFault(nodeFault{slow: d})
		}
		delayReplies(n.pool.Defaults.Timeout / 10) // so that one page does not reach the end
		if err := n.CheckEmpty(w.t.Context(), "b"); err != nil {
			t.Errorf("a bucket of tombstones is not empty: %v", err)
		}
		delayReplies(n.pool.Defaults.Timeout / 50)
		w.putKeys("b", "y", "z")
		if page, err := n.List(w.t.Context(), List{Bucket: "b", Limit: 1}); err != nil || len(page.Keys) != 1 || page.Next != "y" {
			t.Errorf("got %+v, %v, want the key y", page, err)
		}
	})
}

// In a linearizable bucket, the values of a page cost one further call to each replica, and are only those that a read would return.
func TestListFetchesValuesInOneRound(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		names := make([]string, 50)
		for i := range names {
			names[i] = fmt.Sprintf("%02d", i)
		}
		w.putKeys("b", names...)
		first := kv.Key{Bucket: "b", Name: names[0]}
		owners, l := w.owners(first), List{Bucket: "b", Detail: DetailValues, Options: Options{Timeout: time.Second}}
		before := w.countMessages("fetch")
		page, err := owners[0].List(w.t.Context(), l)
		if calls := w.countMessages("fetch") - before; err != nil || len(page.Keys) != len(names) || calls > 2 {
			t.Fatalf("got %d keys with %d fetches: %v", len(page.Keys), calls, err)
		}
		for _, k := range page.Keys {
			if want, err := owners[0].Get(w.t.Context(), Get{Key: kv.Key{Bucket: "b", Name: k.Name}}); !reflect.DeepEqual(k.Read, &want) {
				t.Errorf("%s: got %+v, want %+v, %v", k.Name, k.Read, want, err)
			}
		}
		for _, n := range owners[1:] {
			n.setFault(nodeFault{reject: errConnLost})
		}
		_ = owners[0].putError(Put{Key: first, Value: []byte("uncommitted"), Overwrite: true})
		if got := owners[0].reader.GetPage(w.t.Context(), Options{N: 3, R: Quorum, Timeout: time.Second}, "b", names); got[0] != nil {
			t.Errorf("a write that only the home has stored: %+v", got[0])
		}
	})
}
