package cluster

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
)

// RetryWindow is how long requests are retried without any progress. It is long enough for a node to restart.
const RetryWindow = 2 * time.Minute

var backoff = deadline.Backoff{Initial: 250 * time.Millisecond, Max: 5 * time.Second}

// attemptResult tells retry how to continue.
type attemptResult int

const (
	finished   attemptResult = iota // the attempt has succeeded, or has failed permanently
	stalled                         // it has done none of the remaining work
	progressed                      // it has done some of it
)

func classifyProgress(hasProgressed bool) attemptResult {
	if hasProgressed {
		return progressed
	}
	return stalled
}

// retry repeats an attempt with backoff until it has finished, or has made no progress for RetryWindow. It returns the last error.
func retry(ctx context.Context, attempt func() (attemptResult, error)) error {
	for lastProgress, failures := time.Now(), 1; ; failures++ {
		switch result, err := attempt(); {
		case result == progressed:
			lastProgress, failures = time.Now(), 1
		case result == finished, time.Since(lastProgress) > RetryWindow:
			return err
		}
		if err := deadline.Sleep(ctx, backoff.Delay(failures)); err != nil {
			return err
		}
	}
}

// CallWithRetries calls fn until it returns nil or a permanent error, or until RetryWindow has passed. It passes the other errors
// to onRetry. It is for callers that choose the nodes themselves.
func CallWithRetries(ctx context.Context, onRetry func(error), fn func() error) error {
	return retry(ctx, func() (attemptResult, error) {
		err := fn()
		if !IsRetryable(err) {
			return finished, err
		}
		onRetry(err)
		return stalled, err
	})
}

// retryWithRefresh is like retry, but fetches the cluster state again between two attempts.
func (s *router) retryWithRefresh(ctx context.Context, attempt func() (attemptResult, error)) error {
	seen, isFirst := 0, true
	return retry(ctx, func() (attemptResult, error) {
		if !isFirst {
			if err := s.refreshCluster(ctx, seen); err != nil {
				return finished, err
			}
		}
		seen, _ = s.failureState()
		isFirst = false
		return attempt()
	})
}

// CallUntilAccepted calls fn until it returns nil or a permanent error, or until RetryWindow has passed. Between two calls, it checks
// which members are reachable.
func (s *router) CallUntilAccepted(ctx context.Context, fn func() error) error {
	return s.retryWithRefresh(ctx, func() (attemptResult, error) {
		err := fn()
		if IsRetryable(err) {
			return stalled, err
		}
		return finished, err
	})
}
