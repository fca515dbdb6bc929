package list

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// testBucket models a bucket on three replicas. Each name has a newest state, and one replica may hold
// another state or none.
type testBucket struct {
	newest map[string]uint64
	lists  [3]map[string]uint64
}

func (b testBucket) list(i int, after string, limit int) NodeList {
	a := NodeList{From: kv.NodeID(i)}
	for name, state := range b.lists[i] {
		if name > after {
			a.Names = append(a.Names, message.NameState{Name: name, Digest: state})
		}
	}
	slices.SortFunc(a.Names, func(a, b message.NameState) int { return cmp.Compare(a.Name, b.Name) })
	if a.More = len(a.Names) > limit; a.More {
		a.Names = a.Names[:limit]
	}
	return a
}

func drawBucket(random *rand.Rand) testBucket {
	b := testBucket{newest: map[string]uint64{}}
	for i := range b.lists {
		b.lists[i] = map[string]uint64{}
	}
	for range random.IntN(12) {
		name, state := string(rune('a'+random.IntN(12))), 1+random.Uint64N(5)
		b.newest[name] = state
		stale := random.IntN(6) // index of the one stale replica; no replica is stale if it is 3 or more
		for i := range b.lists {
			switch {
			case i != stale:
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

// Merging pages from any two of three replicas lists every key of the bucket, although one replica may have
// missed each write. If the merge reports that the replicas agree on a key, it must return the key's newest
// state.
func TestMergeLists(t *testing.T) {
	for seed := range trials.Of(5000) {
		random := rand.New(rand.NewPCG(seed, 1))
		b, after, got := drawBucket(random), "", map[string]bool{}
		for more := true; more; {
			i := random.IntN(3)
			j := (i + 1 + random.IntN(2)) % 3
			lists := []NodeList{b.list(i, after, 1+random.IntN(4)), b.list(j, after, 1+random.IntN(4))}
			var names []MergedName
			names, more = Merge(lists, false, func(kv.NodeID, string) bool { return true })
			if more && len(names) == 0 {
				t.Fatalf("seed %d: the page after %q is empty; lists: %+v", seed, after, lists)
			}
			for _, m := range names {
				if m.Name <= after || m.Agreed && m.Digest != b.newest[m.Name] {
					t.Fatalf("seed %d: after %q, %+v is out of order or stale; lists: %+v", seed, after, m, lists)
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
