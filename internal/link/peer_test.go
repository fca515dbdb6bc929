package link

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
)

// slowTransport takes a minute for a merge. The address "frozen" never replies.
type slowTransport struct{}

func (slowTransport) Send(ctx context.Context, call Call) ([]byte, error) {
	if call.Address == "frozen" {
		<-ctx.Done()
	} else if call.Method == MethodMerge {
		_ = deadline.Sleep(ctx, time.Minute)
	}
	return Reply{}.Append(nil), ctx.Err()
}

func TestLargeCallIsHedgedOnlyIfStuck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := hedging{delay: time.Second, probe: []byte{1}}
		got, tried := sendHedged(t.Context(), slowTransport{}, Call{Method: MethodMerge}, []string{"frozen", "slow", "spare"}, h)
		if got.address != "slow" || tried != 2 {
			t.Errorf("%+v after %d addresses", got, tried)
		}
	})
}
