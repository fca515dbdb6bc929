package link

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

const (
	// A call may take this long, and the time that [pace] allows for its body.
	heartbeatTimeout, batchTimeout = 5 * time.Second, 15 * time.Second
	// A call is slow once it has taken minHedgeDelay more than twice the usual time, and another second for each hedgeBytesPerSecond.
	minHedgeDelay       = 250 * time.Millisecond
	hedgeBytesPerSecond = 512 << 10
	// A slow call goes to the next address too, but only if a probe of the current one fails within probeTimeout. A call of up to
	// tinyCallBytes needs no probe, because a copy of it costs about as much.
	tinyCallBytes, probeTimeout = 1 << 10, 3 * time.Second
	maxProbeInterval            = 10 * time.Second
)

// storeAddresses adds the addresses that the peer has reported to the bucket table, where commands and new nodes find them.
func (l *sender) storeAddresses(reported []string) error {
	link, _ := l.readEntry().FindLink(l.link.ID)
	if _, isChanged := link.Contact.WithReported(reported); !isChanged {
		return nil
	}
	return l.cfg.ChangeBuckets(func(t bucket.Table) (bucket.Table, error) {
		e, _ := t.Get(l.bucket)
		link, exists := e.FindLink(l.link.ID)
		if !exists {
			return t, nil
		}
		link.Contact, _ = link.Contact.WithReported(reported) // rule share-addresses
		return t.MergeLink(l.bucket, link), nil
	})
}

// planCall returns the addresses in the order in which to try them, and how long such a call usually takes.
func (l *sender) planCall(m Method, contact bucket.Contact) ([]string, time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if old, isAny := (bucket.Contact{}).WithReported(l.oldAddresses); isAny {
		contact.Addresses = slices.Concat(contact.Addresses, old.Addresses)
	}
	// At first, spread the nodes of this cluster over those of the peer.
	all := contact.ListAddresses(l.preferred, max(0, slices.Index(l.cfg.ListMembers(), l.cfg.Self)))
	return all, max(l.callTimes[m], l.callTimes[MethodHeartbeat])
}

func updateAverage(average, sample time.Duration) time.Duration {
	return (3*cmp.Or(average, sample) + sample) / 4
}

// callPeer sends a request to any node of the peer.
func (l *sender) callPeer(ctx context.Context, m Method, req *Request) (Reply, error) {
	link, _ := l.readEntry().FindLink(l.link.ID)
	addresses, usual := l.planCall(m, link.Contact)
	if !l.serves(link) || len(addresses) == 0 || l.cfg.Transport == nil {
		return Reply{}, &obstacleError{ObstacleUnreachable, "the link has no address: repeat starling link add"}
	}
	token, err := l.cfg.UnsealToken(link)
	if err != nil {
		return Reply{}, &obstacleError{ObstacleRefused, err.Error()}
	}
	req.Link, req.To = link.ID, link.PeerCluster
	call := Call{CA: link.Contact.CA, Token: token, Bucket: l.bucket, Method: m, Body: req.Encode(m)}
	size, timeout, clockWait := len(call.Body), batchTimeout, time.Duration(0)
	if m == MethodHeartbeat {
		timeout = heartbeatTimeout
	}
	if m == MethodMerge {
		clockWait, _ = l.readDelays()
	}
	began, timeout := time.Now(), timeout+clockWait
	ctx, cancel := context.WithTimeout(ctx, timeout+l.readPace().findTransferLimit(size)) // rule slow-timeout
	defer cancel()
	h := hedging{delay: minHedgeDelay + 2*usual + clockWait + findTransferTime(size, hedgeBytesPerSecond)}
	if size > tinyCallBytes {
		h.probe = (&Request{Link: req.Link, To: req.To}).Encode(MethodOffer)
		h.isLost = func() bool { // a connection may not survive an outage, and nothing need say so
			return time.Since(began) > timeout+findTransferTime(size, fastBytesPerSecond) &&
				(l.checkHeartbeat() != nil || l.turns.hasReconnectedSince(began))
		}
	}
	got, tried := sendHedged(ctx, l.cfg.Transport, call, addresses, h)
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.lastBeat) < heartbeatLifetime { // in an outage, calls of all sizes time out
		l.requestLimit.noteResult(req, got.err)
		if m == MethodMerge || got.err != nil { // a quick offer says little about the line
			l.pace.noteCall(size, got.took-clockWait, got.err)
		}
	}
	if got.err != nil || got.reply.Failure != "" { // another node of the peer may reach more replicas
		l.preferred = addresses[tried%len(addresses)]
	} else {
		l.preferred, l.callTimes[m] = got.address, updateAverage(l.callTimes[m], got.took)
	}
	return got.reply, got.describeError()
}

type callResult struct {
	address string
	reply   Reply
	took    time.Duration
	err     error
}

func (r callResult) describeError() error {
	refusal, isRefusal := errors.AsType[*kv.Error](r.err)
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](r.err)
	switch {
	case r.err == nil:
		return nil
	case isUntrusted:
		return &obstacleError{ObstacleUnreachable, fmt.Sprintf("the peer's certificate is not trusted (%s: %v): "+
			"repeat starling link add with its current --peer-ca", r.address, r.err)}
	case errors.Is(r.err, errTooLarge):
		return &obstacleError{ObstacleRefused, fmt.Sprintf("%s: %v: let the proxy accept bodies of %d MiB",
			r.address, r.err, MaxRequestBytes>>20)}
	case !isRefusal:
		return &obstacleError{ObstacleUnreachable, fmt.Sprintf("no node of the peer replies (%s: %v): check the network, "+
			"or repeat starling link add if the peer's addresses have changed", r.address, r.err)}
	case slices.Contains([]kv.Code{kv.CodeNotReady, kv.CodeOverloaded, kv.CodeTimeout, kv.CodeInternal}, refusal.Code):
		return &obstacleError{ObstaclePeer, r.address + ": " + refusal.Message}
	}
	return &obstacleError{ObstacleRefused, r.address + ": " + refusal.Message}
}

// outranks reports whether r's error should be reported instead of o's. Calls that share a deadline fail in any order, so the address
// decides between them.
func (r callResult) outranks(o callResult) bool {
	if rankError(r.err) == rankError(o.err) {
		return errors.Is(r.err, context.DeadlineExceeded) && r.address < o.address
	}
	return rankError(r.err) > rankError(o.err)
}

// rankError orders errors by how much they tell the operator.
func rankError(err error) int {
	_, isRefusal := errors.AsType[*kv.Error](err)
	_, isFromProxy := errors.AsType[ProxyError](err)
	return -slices.Index([]bool{errors.Is(err, errTooLarge), isRefusal, isFromProxy, errors.Is(err, context.DeadlineExceeded), true}, true)
}

// hedging says when a call goes to the next address too.
type hedging struct {
	delay  time.Duration
	probe  []byte      // an empty offer, unless the call is tiny
	isLost func() bool // whether to give up before the deadline; may be nil
}

// watchCall returns a channel that fires when the call seems stuck. A call to a responsive node is probably limited by
// the bandwidth, so a second copy would only slow it down.
func (h hedging) watchCall(ctx context.Context, t Transport, call Call, running *sync.WaitGroup) <-chan time.Time {
	if h.probe == nil {
		return time.After(h.delay)
	}
	stuck := make(chan time.Time)
	call.Method, call.Body = MethodOffer, h.probe
	running.Go(func() {
		for pause := h.delay; deadline.Sleep(ctx, pause) == nil; pause = max(pause, min(2*pause, maxProbeInterval)) {
			probing, cancel := context.WithTimeout(ctx, max(probeTimeout, h.delay))
			_, err := t.Send(probing, call)
			if cancel(); err != nil {
				close(stuck)
				return
			}
		}
	})
	return stuck
}

// cancelIfLost returns when the call has ended, or is given up.
func (h hedging) cancelIfLost(ctx context.Context, cancel func()) {
	for h.isLost != nil && deadline.Sleep(ctx, heartbeatInterval) == nil {
		if h.isLost() {
			cancel()
		}
	}
}

// sendHedged tries the next address whenever one fails or is slow, and returns the first reply. All requests are idempotent.
func sendHedged(ctx context.Context, t Transport, call Call, addresses []string, h hedging) (best callResult, tried int) {
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan callResult, len(addresses))
	running.Go(func() { h.cancelIfLost(ctx, cancel) })
	for failed := 0; ; {
		var hedge <-chan time.Time
		if tried == 0 || (tried < len(addresses) && ctx.Err() == nil) {
			next := call
			next.Address = addresses[tried]
			hedge = h.watchCall(ctx, t, next, &running)
			tried++
			running.Go(func() { results <- sendCall(ctx, t, next) })
		} else if failed == tried {
			break
		}
		select {
		case got := <-results:
			if got.err == nil {
				return got, tried
			}
			if best.err == nil || got.outranks(best) {
				best = got
			}
			failed++
		case <-hedge:
		}
	}
	return best, tried
}

func sendCall(ctx context.Context, t Transport, call Call) callResult {
	began := time.Now()
	body, err := t.Send(ctx, call)
	got := callResult{address: call.Address, took: time.Since(began), err: err}
	if err == nil {
		got.reply, got.err = DecodeReply(body)
	}
	return got
}
