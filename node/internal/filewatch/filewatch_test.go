package filewatch_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/node/internal/filewatch"
)

// While a read hangs, the previous value stays available, and cancellation does not wait for the read.
func TestHungMount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		results := make(chan int)
		f := filewatch.New(1, func(int) int { return <-results })
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			f.Run(ctx, time.Second)
		}()
		time.Sleep(time.Minute)
		if f.Last() != 1 || f.PendingFor() != time.Minute {
			t.Errorf("Last = %d, PendingFor = %v", f.Last(), f.PendingFor())
		}
		results <- 2
		synctest.Wait()
		if f.Last() != 2 || f.PendingFor() != 0 {
			t.Errorf("Last = %d, PendingFor = %v", f.Last(), f.PendingFor())
		}
		time.Sleep(2 * time.Second)
		cancel()
		<-ended
		results <- 3 // lets the hung read finish, now that it has been canceled
		synctest.Wait()
		if f.Last() != 2 {
			t.Errorf("a read that finished after the cancellation changed the value to %d", f.Last())
		}
		if err := f.Read(ctx); !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
		results <- 4
	})
}
