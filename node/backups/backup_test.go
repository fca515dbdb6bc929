package backups

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/budget/budgettest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// On a saturated machine, a stream often waits for a processor. Its pauses must not multiply those waits.
func TestPacedStreamProgressesOnSaturatedMachine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := pacedStream{budget: budgettest.NewOverloaded(t)}
		began := time.Now()
		for range 40_000 {
			s.resumeWork()
			time.Sleep(100 * time.Microsecond)
			if err := s.pauseIfDue(t.Context(), 500); err != nil {
				t.Fatal(err)
			}
		}
		if paused := time.Since(began) - 4*time.Second; paused < time.Second || paused > 2*time.Second+2*time.Second/3 {
			t.Errorf("the stream paused for %v, want at most 2 s for the records and 0.67 s for their bytes, and at least 1 s", paused)
		}
	})
}

// The flag of an overwrite stays in the version vector after the bucket has become linearizable.
func TestFlagKeepsNoNewerBackupOut(t *testing.T) {
	mint := func() vclock.Actor { return 1 }
	present, dot := kv.Record{}.Put(kv.ValueOf(nil), nil, 1, mint, time.Time{})
	present = present.WithOverwrite(dot)
	saved, _ := present.Put(kv.ValueOf(nil), present.Clock, 1, mint, time.Time{})
	saved.Home = &kv.Home{Number: 1}
	if saved = saved.WithoutOverwrites(present); mustKeep(present, saved) || !mustKeep(saved, present) {
		t.Error("only the newer record must be kept")
	}
}
