package sim

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
)

// TestBrokenInvariantsNameTheSeed damages a node through the transactions of garbage collection, which may write anything.
func TestBrokenInvariantsNameTheSeed(t *testing.T) {
	slot := kv.Slot{Key: plan.DefaultKey(0)}
	version := func(epoch uint64) kv.Record { return kv.Record{NMax: 3, Home: &kv.Home{Number: epoch, Step: 1}} }
	for want, damage := range map[string]func(reap.Tx){
		"reap/0000 falls":       func(tx reap.Tx) { tx.Raise(0, 4) },
		"an earlier version":    func(tx reap.Tx) { tx.Put(slot, version(4)) },
		"record is malformed":   func(tx reap.Tx) { tx.Put(slot, version(0)) },
		"a home writes version": func(reap.Tx) { version(5).By(5, 1, version(5), nil) },
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(plan.Plan{Seed: 42, Nodes: 3, Keys: 1})
			w.start()
			for _, change := range []func(reap.Tx){func(tx reap.Tx) { tx.Raise(0, 5); tx.Put(slot, version(5)) }, damage} {
				if early := w.invariants.Drain(); len(early) > 0 {
					t.Errorf("false alarm: %q", early)
				}
				err := w.runCall("change the store", func(ctx context.Context) error {
					return w.machines[0].process.Replica().Step(ctx, true, func(tx reap.Tx) error { change(tx); return nil })
				})
				if err != nil {
					t.Error(err)
				}
			}
			defer func() {
				if got := fmt.Sprint(recover()); !strings.HasPrefix(got, "seed 42: ") || !strings.Contains(got, want) {
					t.Errorf("the run ended with %q, want the seed and %q", got, want)
				}
			}()
			w.stop()
		})
	}
}

func TestBrokenInvariantFailsAPlan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Seed: 42, Nodes: 3, Keys: 1, Length: time.Second})
		kv.Record{}.By(1, 1, kv.Record{Home: &kv.Home{Number: 2, Step: 1}}, nil)
		if r := w.run(); !r.Failed() || !strings.Contains(r.String(), "a home writes version") {
			t.Errorf("the report lacks the broken invariant: %v", r)
		}
	})
}
