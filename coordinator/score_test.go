package coordinator

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// For every member of a sorted set, one replica has missed the last change. Reads by score still return each
// member once with its current score, for any page size and coordinator.
func TestByScoreWithOwnersBehind(t *testing.T) {
	for seed := range trials.Of(10) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 3))
			runWorld(t, 3, func(w *world) {
				want := writeScoresWithStaleReplicas(t, w, random)
				for range 6 {
					q := kv.Scores{From: float64(random.IntN(10) - 8), To: math.Inf(1), Reverse: random.IntN(2) == 0, Limit: 1 + random.IntN(12)}
					all := slices.DeleteFunc(slices.SortedFunc(slices.Values(want), q.Order), func(p kv.Place) bool { return !q.Holds(p) })
					if got := w.nodes[random.IntN(3)].allByScore(t, q); !slices.Equal(got, all) {
						t.Errorf("%+v: %v, want %v", q, got, all)
					}
					n, err := w.nodes[random.IntN(3)].CountScores(context.Background(), ScoreQuery{Key: cart, Scores: q})
					if err != nil || n != uint64(len(all)) {
						t.Errorf("%+v: counted %d, %v, want %d", q, n, err, len(all))
					}
					q.Skip = random.IntN(len(all) + 2)
					if got := w.nodes[random.IntN(3)].allByScore(t, q); !slices.Equal(got, all[min(q.Skip, len(all)):]) {
						t.Errorf("%+v: %v, want %v", q, got, all[min(q.Skip, len(all)):])
					}
				}
			})
		})
	}
}

// writeScoresWithStaleReplicas sets the scores of some members and removes others. It undoes the last change
// of each member on one replica, and returns the current members.
func writeScoresWithStaleReplicas(t *testing.T, w *world, random *rand.Rand) (all []kv.Place) {
	t.Helper()
	for i := range 40 {
		member := Item{Kind: kv.ItemZSet, Name: strconv.Itoa(i)}
		slot := w.nodes[0].slot(member.Of(cart), 0)
		behind := w.nodes[random.IntN(3)]
		if random.IntN(4) > 0 {
			mustMutate(t, w.nodes[0], set(member, strconv.Itoa(random.IntN(16)-8)))
		}
		w.sleep(time.Second)
		before := behind.record(slot.Key)
		if random.IntN(4) == 0 {
			mustMutate(t, w.nodes[0], Op{Verb: VerbRemove, Item: member})
		} else {
			score := random.IntN(16) - 8
			mustMutate(t, w.nodes[0], set(member, strconv.Itoa(score)))
			all = append(all, kv.Place{Score: float64(score), Name: member.Name})
		}
		w.sleep(time.Second)
		behind.mu.Lock()
		behind.slots[slot] = before
		behind.mu.Unlock()
	}
	return all
}

// allByScore reads a whole score range page by page.
func (n *node) allByScore(t *testing.T, q kv.Scores) (all []kv.Place) {
	t.Helper()
	for {
		found, more, err := n.ByScore(context.Background(), ScoreQuery{Key: cart, Scores: q})
		if err != nil {
			t.Fatal(err)
		}
		for i := range found {
			all = append(all, found[i].Place())
		}
		if !more {
			return all
		}
		if len(found) != q.Limit {
			t.Fatalf("a page of %d of %d is not the last", len(found), q.Limit)
		}
		q.After, q.Skip = &all[len(all)-1], 0
	}
}
