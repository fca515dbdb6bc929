package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Names serves a list as a replica does, all of its records read for it.
func (n *node) Names(ctx context.Context, to kv.NodeID, req ListRequest) (ListReply, error) {
	req = recode(n.world.t, req, DecodeListRequest)
	return transfer(ctx, n, to, "names", func(_ context.Context, peer *node) (ListReply, error) {
		if err := peer.taught(req.Fence); err != nil {
			return ListReply{}, err
		}
		return recode(n.world.t, peer.names(req), DecodeListReply), nil
	})
}

func (n *node) names(req ListRequest) (r ListReply) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for slot, rec := range n.slots {
		owned := n.view.Owns(n.id, ring.Partition(slot.Partition), req.N)
		if k := slot.Key; slot.Target == 0 && k.Bucket == req.Bucket && strings.HasPrefix(k.Name, req.Prefix) && k.Name > req.After && owned {
			values, _ := rec.Visible(req.At.Time())
			state := NameState{Name: k.Name, Digest: kv.Digest(k, kv.AppendRecord(nil, rec))}
			state.Values = len(values)
			r.Names = append(r.Names, state)
		}
	}
	slices.SortFunc(r.Names, func(a, b NameState) int { return cmp.Compare(a.Name, b.Name) })
	if r.More = len(r.Names) > req.Limit; r.More {
		r.Names = r.Names[:req.Limit]
	}
	if n.fault.recovering {
		for i := range n.view.Partitions() {
			r.Behind = append(r.Behind, uint16(i))
		}
	}
	return r
}

// list returns all keys of a bucket, in pages, as text.
func (n *node) list(l List) (string, error) {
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
			return "", errors.New("the list does not move on")
		}
		l.After = page.Next
	}
}

func (w *world) fill(bucket string, names ...string) {
	w.t.Helper()
	for _, name := range names {
		if _, err := w.nodes[0].Put(context.Background(), Put{Key: kv.Key{Bucket: bucket, Name: name}, Value: []byte("v")}); err != nil {
			w.t.Fatal(err)
		}
	}
	w.sleep(time.Second) // until all owners have it
}

func TestList(t *testing.T) {
	lives(t, 5, func(w *world) {
		ctx := context.Background()
		w.fill("b", "a", "b", "ba", "c", "d", "e")
		w.fill("other", "x")
		gone, err := w.nodes[0].Get(ctx, Get{Key: kv.Key{Bucket: "b", Name: "c"}})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := w.nodes[0].Put(ctx, Put{Key: kv.Key{Bucket: "b", Name: "c"}, Tombstone: true, Token: gone.Token}); err != nil {
			t.Fatal(err)
		}
		w.fill("b", "d") // by who has seen nothing: siblings
		for _, n := range w.nodes {
			for _, tt := range []struct {
				ask  List
				want string
			}{
				{List{}, "a:1 b:1 ba:1 d:2 e:1"},
				{List{Limit: 2}, "a:1 b:1 ba:1 d:2 e:1"},
				{List{Prefix: "b"}, "b:1 ba:1"},
				{List{After: "b"}, "ba:1 d:2 e:1"},
				{List{Siblings: true}, "d:2"},
				{List{Removed: true, Limit: 1}, "a:1 b:1 ba:1 c:0 d:2 e:1"},
				{List{Options: Options{R: All}}, "a:1 b:1 ba:1 d:2 e:1"},
				{List{Options: Options{N: 1, R: One}}, "a:1 b:1 ba:1 d:2 e:1"},
			} {
				tt.ask.Bucket = "b"
				if got, err := n.list(tt.ask); err != nil || got != tt.want {
					t.Errorf("%+v: %q, %v, want %q", tt.ask, got, err, tt.want)
				}
			}
		}
	})
}

// What a quorum of owners holds is listed, whatever one of them lacks, and whoever does
// not answer or does not count.
func TestListWithTrouble(t *testing.T) {
	for name, f := range map[string]trouble{
		"refused": {refused: true}, "silent": {silent: true}, "recovering": {recovering: true},
		"slow": {slow: 100 * time.Millisecond},
	} {
		lives(t, 4, func(w *world) {
			w.nodes[2].set(trouble{refused: true})
			w.fill("b", "a", "b", "c", "d", "e", "f", "g", "h")
			w.nodes[2].set(trouble{})
			w.nodes[1].set(f)
			for _, n := range []*node{w.nodes[0], w.nodes[2], w.nodes[3]} {
				if got, err := n.list(List{Bucket: "b", Limit: 3}); err != nil || got != "a:1 b:1 c:1 d:1 e:1 f:1 g:1 h:1" {
					t.Errorf("%s: %q, %v", name, got, err)
				}
			}
		})
	}
}

func TestListOfTooFew(t *testing.T) {
	for _, tt := range []struct {
		fault trouble
		code  kv.Code
		tells string
	}{
		{trouble{refused: true}, kv.CodeQuorumUnreached, "n2 (connection refused)"},
		{trouble{silent: true}, kv.CodeTimeout, "n2 (no answer in time)"},
		{trouble{recovering: true}, kv.CodeQuorumUnreached, "n2 (not in good standing"},
	} {
		lives(t, 3, func(w *world) {
			w.fill("b", "a")
			w.nodes[1].set(tt.fault)
			_, err := w.nodes[0].List(context.Background(), List{Bucket: "b", Options: Options{R: All}})
			e, ok := errors.AsType[*kv.Error](err)
			if !ok || e.Code != tt.code || !strings.Contains(e.Message, tt.tells) || e.Outcome != "" {
				t.Errorf("%+v: %v", tt.fault, err)
			}
		})
	}
	lives(t, 1, func(w *world) {
		for _, l := range []List{
			{},
			{Bucket: "a b"},
			{Bucket: "b", Limit: MaxList + 1},
			{Bucket: "b", Limit: -1},
			{Bucket: "b", Prefix: strings.Repeat("x", kv.MaxKeyBytes+1)},
			{Bucket: "b", Options: Options{R: Exactly(2)}},
		} {
			if _, err := w.nodes[0].List(context.Background(), l); err == nil {
				t.Errorf("%+v: no error", l)
			}
		}
	})
}

// A node that knows an older layout learns, and one that knows a newer one teaches.
func TestListUnderAnotherView(t *testing.T) {
	lives(t, 3, func(w *world) {
		w.fill("b", "a", "b", "c")
		view := w.nodes[0].View()
		l := layoutOf(t, 2, view.Newest(), member(0), member(1), member(2), member(3))
		next, err := view.With(l)
		if err != nil {
			t.Fatal(err)
		}
		w.add(4, next)
		for _, n := range []*node{w.nodes[0], w.nodes[3]} {
			if got, err := n.list(List{Bucket: "b"}); err != nil || got != "a:1 b:1 c:1" {
				t.Errorf("%q, %v", got, err)
			}
		}
	})
}

// bucketOf is a bucket of three nodes: each name has a newest state, and nodes that hold
// another one, or nothing.
type bucketOf struct {
	newest map[string]uint64
	lists  [3]map[string]uint64
}

func drawBucket(random *rand.Rand) bucketOf {
	b := bucketOf{newest: map[string]uint64{}}
	for i := range b.lists {
		b.lists[i] = map[string]uint64{}
	}
	for range random.IntN(12) {
		name, state := string(rune('a'+random.IntN(12))), 1+random.Uint64N(5)
		b.newest[name] = state
		behind := random.IntN(6) // one node at most
		for i := range b.lists {
			switch {
			case i != behind:
				b.lists[i][name] = state
			case random.IntN(2) == 0:
				b.lists[i][name] = 99
			default:
				delete(b.lists[i], name)
			}
		}
	}
	return b
}

func (b bucketOf) list(i int, after string, limit int) NodeList {
	a := NodeList{From: kv.NodeID(i)}
	for name, state := range b.lists[i] {
		if name > after {
			a.Names = append(a.Names, NameState{Name: name, Digest: state})
		}
	}
	slices.SortFunc(a.Names, func(a, b NameState) int { return cmp.Compare(a.Name, b.Name) })
	if a.More = len(a.Names) > limit; a.More {
		a.Names = a.Names[:limit]
	}
	return a
}

// Pages of any two of three nodes, of which one may lack any write, make the whole
// bucket: what is agreed is the newest, and all else is known to be in doubt.
func TestMergeLists(t *testing.T) {
	for seed := range trials.Of(5000) {
		random := rand.New(rand.NewPCG(seed, 1))
		b, after, got := drawBucket(random), "", map[string]bool{}
		for more := true; more; {
			i := random.IntN(3)
			j := (i + 1 + random.IntN(2)) % 3
			lists := []NodeList{b.list(i, after, 1+random.IntN(4)), b.list(j, after, 1+random.IntN(4))}
			var names []MergedName
			names, more = Merge(lists, func(kv.NodeID, string) bool { return true })
			if more && len(names) == 0 {
				t.Fatalf("seed %d: an empty page behind %q, of %+v", seed, after, lists)
			}
			for _, m := range names {
				if m.Name <= after || m.Agreed && m.Digest != b.newest[m.Name] {
					t.Fatalf("seed %d: behind %q: %+v of %+v", seed, after, m, lists)
				}
				after, got[m.Name] = m.Name, true
			}
		}
		for name := range b.newest {
			if !got[name] {
				t.Fatalf("seed %d: %s is missing in %v", seed, name, got)
			}
		}
	}
}

// Whoever fails, the coverage asks others until enough owners of every partition have
// answered in every layout, or cannot.
func TestCoverage(t *testing.T) {
	members := make([]ring.Member, 0, 7)
	for i := range 7 {
		members = append(members, member(i))
	}
	old := layoutOf(t, 1, nil, members[:5]...)
	view := viewOf(t, old, layoutOf(t, 2, old, members...))
	for seed := range trials.Of(200) {
		random := rand.New(rand.NewPCG(seed, 2))
		need := []Count{One, Quorum, All}[random.IntN(3)]
		planAt := func(p ring.Partition) Plan { return NewPartitionPlan(view, p, 3) }
		c := newCoverage(view.Partitions(), planAt, need, func(ids []kv.NodeID) {
			random.Shuffle(len(ids), func(i, j int) { ids[i], ids[j] = ids[j], ids[i] })
		})
		bad := map[kv.NodeID]bool{}
		for range random.IntN(3) {
			bad[kv.NodeID(1+random.IntN(7))] = true
		}
		state, asked := Pending, 0
		for state == Pending {
			ask := c.nextNodes()
			if len(ask) == 0 {
				t.Fatalf("seed %d: nobody is asked", seed)
			}
			for _, id := range ask {
				var err error
				if asked++; bad[id] {
					err = ErrNoReply
				}
				c.recordReply(id, nil, err)
			}
			state, _ = c.progress()
		}
		possible := true
		for i := range view.Partitions() {
			for _, owners := range view.OwnersByLayout(ring.Partition(i), 3) {
				well := slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool { return bad[id] })
				possible = possible && len(well) >= need.Of(3)
			}
		}
		if (state == Reached) != possible {
			t.Errorf("seed %d: %v, possible %v", seed, state, possible)
		}
		if need == One && len(bad) == 0 && asked == 7 {
			t.Errorf("seed %d: all nodes were asked for one answer", seed)
		}
	}
}

func TestListMessages(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		text := rapid.StringN(0, 5, -1)
		req := ListRequest{
			Fence: Fence{Digest: rapid.Uint64().Draw(t, "fence")}, Bucket: text.Draw(t, "bucket"), Prefix: text.Draw(t, "prefix"),
			After: text.Draw(t, "after"), N: rapid.IntRange(1, kv.MaxN).Draw(t, "n"), Limit: rapid.IntRange(0, MaxList).Draw(t, "limit"),
			At: kv.HLC(rapid.Uint64().Draw(t, "at")), Latest: rapid.Bool().Draw(t, "latest"),
		}
		req.Fence.Full = []byte{}
		got, err := DecodeListRequest(append(req.Append(nil), 1, 2)) // what a later version adds
		if err != nil || !reflect.DeepEqual(got, req) {
			t.Fatalf("%+v, %v, want %+v", got, err, req)
		}
		names := rapid.SliceOfNDistinct(rapid.StringN(1, 3, -1), 0, 5, rapid.ID[string]).Draw(t, "names")
		slices.Sort(names)
		reply := ListReply{Names: []NameState{}, Behind: rapid.SliceOfN(rapid.Uint16(), 1, 3).Draw(t, "behind")}
		for _, name := range names {
			s := NameState{Name: name, Digest: rapid.Uint64().Draw(t, "digest")}
			s.Values, s.Items = rapid.IntRange(0, 9).Draw(t, "values"), rapid.Byte().Draw(t, "items")
			reply.Names = append(reply.Names, s)
		}
		reply.More = len(names) > 0 && rapid.Bool().Draw(t, "more")
		back, err := DecodeListReply(reply.Append(nil))
		if err != nil || !reflect.DeepEqual(back, reply) {
			t.Fatalf("%+v, %v, want %+v", back, err, reply)
		}
	})
	for _, bad := range []ListReply{
		{More: true}, {Names: []NameState{{Name: "b"}, {Name: "a"}}}, {Names: []NameState{{Name: "a"}, {Name: "a"}}}, {Names: []NameState{{}}},
	} {
		if _, err := DecodeListReply(bad.Append(nil)); err == nil {
			t.Errorf("%+v decodes", bad)
		}
	}
}
