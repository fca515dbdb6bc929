package base

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// SendWithinRate repeats a request while the token's rate limit refuses it, so that a long job slows down instead of failing.
func SendWithinRate(ctx context.Context, send func() error) error {
	for {
		err := send()
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeOverRate || deadline.Sleep(ctx, time.Second) != nil {
			return err
		}
	}
}
