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
	// longestTrouble is how long a call is repeated after its first failure.
	longestTrouble = 5 * time.Minute
	firstPause     = 500 * time.Millisecond
	longestPause   = 30 * time.Second
	// silences is how often a store may leave one call without an answer.
	silences = 2
	// shownAfter is how long a call may take before it is shown as waited for.
	shownAfter = 10 * time.Second
)

// patience decides how long a call to an object store is repeated.
type patience struct {
	since  time.Time // when the call failed first
	tries  int       // that failed
	silent int       // of these, those without an answer
}

// next returns the pause after an attempt that failed. again is false if there is to be no
// other attempt.
func (p *patience) next(now time.Time, err error) (pause time.Duration, again bool) {
	if p.tries == 0 {
		p.since = now
	}
	p.tries++
	if errors.Is(err, errSilent) {
		p.silent++
	}
	if told, _ := errors.AsType[minio.ErrorResponse](err); told.Region != "" && p.tries == 1 {
		return 0, true // the client has noted the region, and sends the next request there
	}
	pause = min(firstPause<<min(p.tries-1, 10), longestPause)
	return pause, passing(err) && p.silent < silences && now.Add(pause).Sub(p.since) <= longestTrouble
}

// passing reports whether the next attempt may succeed where one failed so: the network or
// the store had a bad moment.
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
		return broken.Op != "remote error" // the store refuses to speak TLS with this program
	}
	_, unanswered := errors.AsType[*url.Error](err)
	return unanswered || errors.Is(err, errSilent) || errors.Is(err, io.ErrUnexpectedEOF)
}

// errNoStore is matched by the errors of calls that were given up, although the store may
// answer them later.
var errNoStore = errors.New("the same command may succeed later")

// ask makes a call to the store, and repeats it while the store has a bad moment. does says
// what the call does.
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

// reason returns an error with the code of the store, and without the address that was
// asked: its query is long, and the name of the store stands beside it.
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
