package fanout

import (
	"fmt"
	"slices"
	"testing"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const largestSearchedN = 7

// knownSmallN is what all nodes know about the smallest n of a bucket's keys.
type knownSmallN struct {
	SmallNTracker

	n int
}

func (k knownSmallN) FindSmallestN(string) int { return k.n }

// factorSearch covers every n, r and w of the requests for one key, and every set of replicas that may reply to them.
type factorSearch struct {
	t       *testing.T
	view    ring.View
	bucketN int
}

// searchedRequest is a request with all the sets of replicas that suffice for it. Bit i of a set stands for the key's replica i.
type searchedRequest struct {
	n     int
	count quorum.Count
	plan  quorum.Plan
	sets  []uint
}

func (r searchedRequest) String() string { return fmt.Sprintf("n=%d and a quorum of %v", r.n, r.count) }

func forEachFactorSearch(t *testing.T, check func(factorSearch)) {
	t.Helper()
	for nodes := 1; nodes <= largestSearchedN; nodes++ {
		view := coordtest.View(t, coordtest.Layout(t, 1, nil, coordtest.Members(nodes)...))
		for n := 1; n <= largestSearchedN; n++ {
			check(factorSearch{t, view, n})
		}
	}
}

// listRequests returns all valid requests with at least the given n, as a node plans them that knows the given smallest n.
func (s factorSearch) listRequests(minN, smallest int) (all []searchedRequest) {
	pool, key := &Pool{}, kv.Key{Bucket: "b", Name: "k"}
	pool.Defaults.N, pool.SmallN = s.bucketN, knownSmallN{n: smallest}
	for n := minN; n <= largestSearchedN; n++ {
		counts := []quorum.Count{quorum.Quorum, quorum.All}
		for k := 1; k <= min(n, len(s.view.Members())); k++ {
			counts = append(counts, quorum.Exactly(k))
		}
		for _, c := range counts {
			o, err := pool.ResolveOptions(key, message.Options{N: n, R: c, W: c})
			if err != nil {
				s.t.Fatal(err)
			}
			p, err := o.BuildPlan(s.view, key)
			if err != nil {
				s.t.Fatal(err)
			}
			all = append(all, newSearchedRequest(p, c))
		}
	}
	return all
}

func newSearchedRequest(p quorum.Plan, c quorum.Count) searchedRequest {
	r, owners := searchedRequest{n: p.N, count: c, plan: p}, p.Owners(kv.MaxN)
	for set := range uint(1) << len(owners) {
		t := p.NewTally(c)
		for i, id := range owners {
			if set>>i&1 == 1 {
				t.Yes(id)
			}
		}
		isLarger := func(other uint) bool { return set&other == other }
		if t.Progress() == quorum.Reached && !slices.ContainsFunc(r.sets, isLarger) {
			r.sets = append(r.sets, set)
		}
	}
	return r
}

func (s factorSearch) expectOverlap(write string, stored []uint, read searchedRequest) {
	s.t.Helper()
	if len(stored) == 0 || len(read.sets) == 0 {
		s.t.Fatalf("%s, or the read with %v, can never succeed", write, read)
	}
	for _, written := range stored {
		for _, replied := range read.sets {
			if written&replied == 0 {
				s.t.Fatalf("%d nodes, bucket with n=%d: a read with %v from the replicas %07b misses %s on the replicas %07b",
					len(s.view.Members()), s.bucketN, read, replied, write, written)
			}
		}
	}
}

// smallestAfter returns what the nodes know once a write with the given n has been announced.
func (s factorSearch) smallestAfter(n int) int {
	if n < s.bucketN {
		return n
	}
	return 0
}

// With any r, a read finds a key that all its replicas have, unless the read has chosen a smaller n than the key's.
func TestNoFactorHidesAKey(t *testing.T) {
	forEachFactorSearch(t, func(s factorSearch) {
		for n := 1; n <= s.bucketN; n++ {
			for smallest := min(1, s.smallestAfter(n)); smallest <= s.smallestAfter(n); smallest++ {
				for _, read := range s.listRequests(n, smallest) {
					s.expectOverlap(fmt.Sprint("a key with n=", n), []uint{1<<n - 1}, read)
				}
			}
		}
	})
}

// A majority read sees every majority write, unless it has chosen an n below both the bucket's and the write's.
func TestMajoritiesOverlapWithAnyFactors(t *testing.T) {
	isMinority := func(r searchedRequest) bool { return !r.count.IsMajority(r.n) }
	forEachFactorSearch(t, func(s factorSearch) {
		for smallest := range s.bucketN {
			reads := slices.DeleteFunc(s.listRequests(1, smallest), isMinority)
			for _, write := range slices.DeleteFunc(s.listRequests(1, 0), isMinority) {
				if write.n < s.bucketN && (smallest == 0 || write.n < smallest) { // the write has not been announced
					write = newSearchedRequest(write.plan.WidenWrite(s.bucketN, write.count))
					write.n = s.bucketN
				}
				for _, read := range reads {
					if read.n >= min(write.n, s.bucketN) {
						s.expectOverlap(fmt.Sprint("a write with ", write), write.sets, read)
					}
				}
			}
		}
	})
}

func TestOnlyHiddenKeysCostQuorums(t *testing.T) {
	forEachFactorSearch(t, func(s factorSearch) {
		if plain := s.listRequests(s.bucketN, 0)[0]; plain.plan.Factors != 0 {
			t.Errorf("a bucket with n=%d and no other keys needs the factors %v", s.bucketN, plain.plan.Factors.All())
		}
		if s.bucketN%2 == 1 && s.bucketN > 1 {
			if r := s.listRequests(s.bucketN, s.bucketN-1)[0]; len(r.plan.Groups) > 1 {
				t.Errorf("a majority of %d finds the keys with n=%d, but needs the groups %v", s.bucketN, s.bucketN-1, r.plan.Groups)
			}
		}
	})
}
