package client

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"sync"

	"github.com/starling-kv/starling/kv"
)

// This file decides when the success of a first attempt may be reported, if a retry was sent while that attempt was open.
//
// Only a successful retry leaves lasting evidence of its write ID on the replicas. Without that evidence, a deleted value could return:
//
//  1. The first attempt is slow, so the client sends a retry to another node. That node stores it, and is cut off.
//  2. The first attempt succeeds. Later the value is deleted, and the replicas forget its ID.
//  3. The node returns, and its copy counts as a new write.
//
// The client therefore waits until some retry has succeeded, or all were refused. So that it need not wait for a failing node, it
// immediately sends one more retry, the confirmation, to the node that has just responded.

var errUnconfirmed = errors.New("the first attempt has succeeded, but a retry may still be applied")

// effect is what an attempt has done to one write. The effect of several retries is the greatest of their effects.
type effect int

const (
	effectNone effect = iota
	effectUnknown
	effectApplied
)

// effects has an element for each request of a batch, or a single one for the whole attempt. It is empty while the attempt is open.
type effects []effect

func (e effects) get(request int) effect {
	switch {
	case len(e) == 1:
		return e[0]
	case request < len(e):
		return e[request]
	}
	return effectUnknown
}

// classifyFailure returns the effect of a failed attempt. The outcome in write_id_expired concerns the earlier attempts.
func classifyFailure(status int, err error) effect {
	if attemptOutcome(status, err) == kv.NotApplied || CodeOf(err) == kv.CodeWriteIDExpired {
		return effectNone
	}
	return effectUnknown
}

// listEffects returns the effects of an attempt at req that has ended with r.
func listEffects(req *request, r result) effects {
	if r.err != nil {
		return effects{classifyFailure(r.res.status, r.err)}
	}
	if req.encodeBody == nil {
		return effects{effectApplied}
	}
	var body batchResponseJSON
	if r.res.decodeJSON(&body) != nil {
		return effects{effectUnknown}
	}
	list := make(effects, len(body.Answers))
	for i := range list {
		if a := &body.Answers[i]; a.Error != nil {
			list[i] = classifyFailure(a.Status, a.Error)
		} else if a.Status == http.StatusNoContent {
			list[i] = effectApplied
		}
	}
	return list
}

// needsConfirmation reports whether the first attempt has applied a write for which no retry has succeeded, and not all were refused.
func needsConfirmation(first effects, retries []effects) bool {
	for i, own := range first {
		others := effectNone
		for _, retry := range retries {
			others = max(others, retry.get(i))
		}
		if own == effectApplied && others == effectUnknown {
			return true
		}
	}
	return false
}

// retryLog records the retries that start before the result of a first attempt has been reported.
type retryLog struct {
	cancel context.CancelFunc // ends the retries

	mu        sync.Mutex
	first     effects // set once the first attempt has succeeded
	retries   []effects
	isSettled bool // whether that success may be reported; no retry may start then
}

// track records a retry of req, which send makes.
func (l *retryLog) track(req *request, send func() (response, error)) (response, error) {
	l.mu.Lock()
	if l.isSettled {
		l.mu.Unlock()
		return response{}, context.Canceled
	}
	i := len(l.retries)
	l.retries = append(l.retries, nil)
	l.mu.Unlock()

	res, err := send()

	l.mu.Lock()
	defer l.mu.Unlock()
	l.retries[i] = listEffects(req, result{res, err})
	l.isSettled = l.isSettled || l.first != nil && !needsConfirmation(l.first, l.retries)
	if l.isSettled {
		l.cancel()
	}
	return res, err
}

// recordSuccess records the response to the first attempt. It returns the attempt number for a confirmation, or 0 if none is needed.
func (l *retryLog) recordSuccess(req *request, res response) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.retries) > 0 {
		l.first = listEffects(req, result{res: res})
	}
	if l.isSettled = !needsConfirmation(l.first, l.retries); l.isSettled {
		l.cancel()
		return 0
	}
	return len(l.retries) + 2
}

// confirmWrite sends a confirmation to e, if the first attempt at req needs one after e has responded with res.
func (c *Client) confirmWrite(ctx context.Context, e *endpoint, first *request, res response, log *retryLog) {
	number := log.recordSuccess(first, res)
	if number == 0 {
		return
	}
	req := first.clone()
	req.retries = log
	req.header.set(headerAttempt, strconv.Itoa(number))
	req.flight = c.startFlight(e, req, &attemptLog{})
	_, _ = c.tryEndpoint(ctx, e, req) // the log has the result
}
