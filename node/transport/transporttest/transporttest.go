// Package transporttest provides the conformance suite that every implementation of transport.Transport must
// pass, and [Network], an in-process implementation for the tests of other packages.
package transporttest

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Join starts a node on the network under test. A closed node may join again. The network must close all its
// nodes when the test ends.
type Join func(id kv.NodeID, h transport.Handler) transport.Transport

// Case is one test of the conformance suite.
type Case struct {
	Name  string
	run   func(caseRun)
	async bool // make calls with Transport.Go instead of Transport.Call
}

// Run runs the case on a network that no node has joined yet.
func (c Case) Run(t *testing.T, join Join) {
	t.Helper()
	if !c.async {
		c.run(caseRun{t, join})
		return
	}
	c.run(caseRun{t, func(id kv.NodeID, h transport.Handler) transport.Transport { return asyncCaller{join(id, h)} }})
}

// asyncCaller implements Call on top of the asynchronous Transport.Go method, so that the same cases test
// both methods.
type asyncCaller struct{ transport.Transport }

func (b asyncCaller) Call(ctx context.Context, to kv.NodeID, m transport.Method, body []byte) ([]byte, error) {
	done := make(chan result, 2) // room for two, so that a second call of the callback is detected
	b.Go(ctx, to, m, body, func(reply []byte, err error) { done <- result{reply, err} })
	r := <-done
	if len(done) > 0 {
		return nil, errors.New("a call was answered twice")
	}
	return r.reply, r.err
}

// caseRun holds the state of one run of a Case.
type caseRun struct {
	*testing.T

	join Join
}

// Cases returns the whole suite, for callers that cannot use [Run]. Each case appears twice: once for Call
// and once for Go.
func Cases() []Case {
	all := baseCases()
	for _, c := range baseCases() {
		c.Name, c.async = c.Name+", asynchronously", true
		all = append(all, c)
	}
	return all
}

func baseCases() []Case {
	return []Case{
		{Name: "a call carries the sender and returns the reply", run: testEcho},
		{Name: "concurrent calls are not mixed up", run: testConcurrentCalls},
		{Name: "bodies of every size arrive whole", run: testBodySizes},
		{Name: "bodies over the limit are refused", run: testBodyLimit},
		{Name: "nodes share no memory", run: testNoSharedMemory},
		{Name: "a call needs a deadline", run: testDeadlineRequired},
		{Name: "a call with a canceled context is not run", run: testContextAlreadyDone},
		{Name: "the deadline reaches the handler", run: testDeadlinePropagates},
		{Name: "a call ends at its deadline", run: testDeadlineEndsCall},
		{Name: "a cancellation reaches the handler", run: testCancellation},
		{Name: "the handler's context ends with the reply", run: testContextEndsWithReply},
		{Name: "an unknown node", run: testUnknownNode},
		{Name: "a node that is down", run: testConnectionRefused},
		{Name: "a node that restarts", run: testNodeRestarts},
		{Name: "a node that closes during a call", run: testPeerClosesMidCall},
		{Name: "the caller closes", run: testCallerCloses},
		{Name: "a busy node", run: testBusyNode},
		{Name: "only the first reply counts", run: testFirstReplyWins},
		{Name: "a reply after the caller has given up", run: testLateReply},
		{Name: "a reply after the node has closed", run: testReplyAfterClose},
		{Name: "slow requests do not delay others", run: testSlowRequests},
		{Name: "a stalled node does not delay calls to others", run: testStalledNode},
	}
}

// Run runs each case of the suite as a subtest on a new network.
func Run(t *testing.T, network func(t *testing.T) Join) {
	t.Helper()
	for _, c := range Cases() {
		t.Run(c.Name, func(t *testing.T) { c.Run(t, network(t)) })
	}
}

const (
	alice kv.NodeID = 0xa11ce
	bob   kv.NodeID = 0xb0b
	carol kv.NodeID = 0xca401
)

// testTimeout limits the wait for events that should happen immediately. It is generous because test machines
// can be busy.
const testTimeout = 20 * time.Second

// timeoutContext returns a context that ends after d, or when the test ends.
func timeoutContext(t caseRun, d time.Duration) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

// receive waits for a value from a channel, and fails the test on timeout.
func receive[T any](t caseRun, from <-chan T, what string) T {
	t.Helper()
	timer := time.NewTimer(testTimeout)
	defer timer.Stop()
	select {
	case v := <-from:
		return v
	case <-timer.C:
		t.Fatalf("timed out waiting for %s", what)
		panic("unreachable")
	}
}

// echoHandler replies to each request with the request's body.
var echoHandler = transport.HandlerFunc(func(_ context.Context, req *transport.Request) { req.Reply(req.Body) })

// silentHandler never replies.
var silentHandler = transport.HandlerFunc(func(context.Context, *transport.Request) {})

// servedRequest is a request together with its handler's context.
type servedRequest struct {
	*transport.Request

	ctx context.Context
}

// newCollector returns a handler that sends its requests to the returned channel, so that the test can reply
// to them.
func newCollector(capacity int) (transport.Handler, <-chan servedRequest) {
	requests := make(chan servedRequest, capacity)
	return transport.HandlerFunc(func(ctx context.Context, req *transport.Request) {
		requests <- servedRequest{req, ctx}
	}), requests
}

// result is the outcome of a call made in another goroutine.
type result struct {
	reply []byte
	err   error
}

// startCall calls the test node bob in a new goroutine, and returns a channel for the result.
func startCall(ctx context.Context, from transport.Transport, body string) <-chan result {
	done := make(chan result, 1)
	go func() {
		reply, err := from.Call(ctx, bob, 1, []byte(body))
		done <- result{reply, err}
	}()
	return done
}
