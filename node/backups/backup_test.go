package backups

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/budget/budgettest"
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
