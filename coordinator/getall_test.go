package coordinator

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// getAll returns the reads in their order, and how long each took.
func (n *node) getAll(gets ...Get) (reads []*SharedGet, took []time.Duration) {
	for i, g := range gets {
		reads = append(reads, &SharedGet{Get: g, Index: i})
	}
	begun, reports := time.Now(), make([]int, len(gets))
	took = make([]time.Duration, len(gets))
	n.GetAll(context.Background(), slices.Clone(reads), func(ended []*SharedGet) {
		for _, g := range ended {
			took[g.Index] = time.Since(begun)
			reports[g.Index]++
		}
	})
	if slices.ContainsFunc(reports, func(count int) bool { return count != 1 }) {
		n.world.t.Errorf("the reads were reported %v times, want once each", reports)
	}
	return reads, took
}

// fillNumberedKeys gives the keys in turn no record, a value, siblings, a tombstone, and a value that one replica has missed.
func (w *world) fillNumberedKeys(count int) (gets []Get) {
	for i := range count {
		p := Put{Key: numberedKey(i), Value: fmt.Append(nil, i), Options: Options{W: All}}
		gets = append(gets, Get{Key: p.Key})
		if i%5 == 0 {
			continue
		}
		owners := w.owners(p.Key)
		switch owners[0].mustPut(p); i % 5 {
		case 2:
			owners[1].mustPut(p)
		case 3:
			owners[1].mustPut(Put{Key: p.Key, Options: p.Options, Tombstone: true, Overwrite: true})
		case 4:
			owners[2].setFault(nodeFault{refused: true})
			owners[0].mustPut(Put{Key: p.Key, Value: []byte("newer"), Overwrite: true, WriteID: w.writeID()})
			w.sleep(time.Minute)
			owners[2].setFault(nodeFault{})
		}
	}
	return gets
}

// Concurrent groups share calls, on replicas and on other nodes. With r=all, both paths get the same replies.
func TestGetAllAgreesWithGet(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		gets := w.fillNumberedKeys(40)
		for i := range gets {
			gets[i].R = All
		}
		for _, n := range w.nodes {
			n.setFault(nodeFault{slow: 100 * time.Microsecond})
		}
		for _, n := range w.nodes {
			n.takeReports()
			var running sync.WaitGroup
			results := make([][]*SharedGet, 4)
			before := w.countMessages("fetch")
			for i := range results {
				running.Go(func() { results[i], _ = n.getAll(gets[10*i:][:10]...) })
			}
			running.Wait()
			if calls := w.countMessages("fetch") - before; calls > 4+3*4 {
				t.Errorf("%s made %d calls for %d keys", n.name(), calls, len(gets))
			}
			reported := n.takeReports()
			for _, got := range slices.Concat(results...) {
				want, err := n.Get(context.Background(), got.Get)
				if !got.Done || err != nil || !reflect.DeepEqual(got.Result, want) {
					t.Errorf("%v at %s: done=%v, %+v; want %+v, %v", got.Key, n.name(), got.Done, got.Result, want, err)
				}
			}
			if want := n.takeReports(); !slices.Equal(reported, want) || len(want) == 0 {
				t.Errorf("%s requested the repairs %v, want %v", n.name(), reported, want)
			}
		}
	})
}

func TestGetAllLeavesUncertainReads(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		expect := func(what string, isDone bool, g Get) {
			t.Helper()
			if g.Key == (kv.Key{}) {
				g.Key = key
			}
			if got, _ := owners[0].getAll(g); got[0].Done != isDone {
				t.Errorf("%s: done=%v with %+v", what, got[0].Done, got[0].Result)
			}
		}
		done := owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		owners[0].mustPut(Put{Key: numberedKey(1), Value: make([]byte, kv.InlineLimit+1), Options: Options{W: All}})
		expect("a plain read", true, Get{})
		expect("a context that the replicas cover", true, Get{Floor: done.Token.Floor})
		expect("a context that they lack", false, Get{Key: numberedKey(2), Floor: done.Token.Floor})
		expect("a large value", false, Get{Key: numberedKey(1)})
		expect("a monotonic read", false, Get{Monotonic: true})
		expect("a session", false, Get{Session: new(message.Session)})
		expect("a short timeout", false, Get{Timeout: time.Millisecond})
		expect("an invalid n", false, Get{N: 99})
		for _, n := range owners[1:] {
			n.setFault(nodeFault{recovering: true})
		}
		expect("replicas that are catching up", false, Get{})
	})
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(key)
		owners[0].mustPut(putOf("committed"))
		w.sleep(time.Second)
		if got, _ := owners[0].getAll(Get{Key: key}); !got[0].Done || valuesOf(got[0].Result)[0] != "committed" {
			t.Errorf("a settled key: done=%v with %+v", got[0].Done, got[0].Result)
		}
		for _, n := range owners[1:] {
			n.setFault(nodeFault{reject: errConnLost})
		}
		_ = owners[0].putError(Put{Key: key, Value: []byte("uncommitted"), Overwrite: true})
		if got, _ := owners[0].getAll(Get{Key: key}); got[0].Done {
			t.Errorf("a write that only the home has stored: %+v", got[0].Result)
		}
	})
}

// A silent node delays only the reads that were sent to it, and those only until the hedge.
func TestGetAllPassesSilentNode(t *testing.T) {
	runWorld(t, 9, func(w *world) {
		gets := w.fillNumberedKeys(40)
		silent := w.nodes[1]
		silent.setFault(nodeFault{silent: true})
		reads, took := w.nodes[0].getAll(gets...)
		left := 0
		for i, got := range reads {
			isDelayed := !got.Done && got.Hedge == HedgeAll && slices.Contains(w.owners(got.Key), silent) && took[i] < 200*time.Millisecond
			if isDelayed {
				left++
			} else if !got.Done || took[i] > 0 {
				t.Errorf("%v: done=%v after %v", got.Key, got.Done, took[i])
			}
		}
		if left == 0 {
			t.Error("no read was sent to the silent node")
		}
	})
}
