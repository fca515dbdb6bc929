package repository

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/starling-kv/starling/internal/deadline"
)

const (
	// retryWindow is how long a request is retried after its first failure.
	longestTrouble = 5 * time.Minute
	firstPause     = 500 * time.Millisecond
	longestPause   = 30 * time.Second
	// maxTimeouts is the number of timed-out attempts after which a request is given up.
	silences = 2
	// slowRequest is how long a request may take before it is reported as waiting.
	shownAfter = 10 * time.Second
)

// backoff decides whether and when a request to an object store is retried.
type patience struct {
	since  time.Time // time of the first failure
	tries  int       // number of failed attempts
	silent int       // number of attempts that timed out
}

// nextDelay records a failed attempt, and returns the pause before the next one. again is false if the
// request should be given up.
func (p *patience) next(now time.Time, err error) (pause time.Duration, again bool) {
	if p.tries == 0 {
		p.since = now
	}
	p.tries++
	if errors.Is(err, errSilent) {
		p.silent++
	}
	if told, _ := errors.AsType[minio.ErrorResponse](err); told.Region != "" && p.tries == 1 {
		return 0, true // the client has learned the bucket's region, and sends the retry there
	}
	pause = min(firstPause<<min(p.tries-1, 10), longestPause)
	return pause, passing(err) && p.silent < silences && now.Add(pause).Sub(p.since) <= longestTrouble
}

// isTransient reports whether err is a temporary failure of the network or the store, so that a retry may
// succeed.
func passing(err error) bool {
	if told, ok := errors.AsType[minio.ErrorResponse](err); ok {
		switch told.StatusCode {
		case http.StatusRequestTimeout, http.StatusTooEarly, http.StatusTooManyRequests:
			return true
		case http.StatusNotImplemented, http.StatusInsufficientStorage:
			return false
		}
		return told.StatusCode >= http.StatusInternalServerError ||
			slices.Contains([]string{"BadDigest", "IncompleteBody", "OperationAborted", "RequestTimeout"}, told.Code)
	}
	if _, untrusted := errors.AsType[*tls.CertificateVerificationError](err); untrusted || errors.Is(err, http.ErrSchemeMismatch) {
		return false
	}
	if name, ok := errors.AsType[*net.DNSError](err); ok {
		return !name.IsNotFound
	}
	if broken, ok := errors.AsType[*net.OpError](err); ok {
		return broken.Op != "remote error" // a TLS alert: the store rejects the handshake
	}
	_, unanswered := errors.AsType[*url.Error](err)
	return unanswered || errors.Is(err, errSilent) || errors.Is(err, io.ErrUnexpectedEOF)
}

// errUnavailable is wrapped by the errors of requests that were given up after transient failures.
var errNoStore = errors.New("the same command may succeed later")

// withRetries runs a request to the object store, and retries it after transient failures. action describes
// the request in messages.
func (b *Bucket) ask(ctx context.Context, does string, call func() error) error {
	for p := (patience{}); ; {
		late := time.AfterFunc(shownAfter, func() { b.waits(fmt.Sprintf("waiting for the store %s to %s", b.host(), does)) })
		err := call()
		late.Stop()
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		pause, again := p.next(time.Now(), err)
		switch {
		case !again && passing(err):
			return fmt.Errorf("%v: the store %s did not %s, tried %d times: %w: %w",
				b, b.host(), does, p.tries, reason(err), errNoStore)
		case !again:
			return b.explain(does, err)
		case pause > 0:
			b.waits(fmt.Sprintf("the store %s did not %s: %v: trying again", b.host(), does, reason(err)))
		}
		if err := deadline.Sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// shortenError adds the store's error code to err, and removes the request URL, which is long and repeats the
// store's name.
func reason(err error) error {
	if _, ok := errors.AsType[*credentialError](err); ok {
		return err
	}
	if asked, ok := errors.AsType[*url.Error](err); ok {
		return asked.Err
	}
	if told, ok := errors.AsType[minio.ErrorResponse](err); ok && told.Code != "" {
		return fmt.Errorf("%s: %w", told.Code, err)
	}
	return err
}
