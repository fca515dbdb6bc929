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
	Name   string
	run    func(trial)
	behind bool // make calls with Transport.Go instead of Transport.Call
}

// Run runs the case on a network that no node has joined yet.
func (c Case) Run(t *testing.T, join Join) {
	t.Helper()
	if !c.behind {
		c.run(trial{t, join})
		return
	}
	c.run(trial{t, func(id kv.NodeID, h transport.Handler) transport.Transport { return behind{join(id, h)} }})
}

// asyncCaller implements Call with Go, so that the same cases test both methods.
type behind struct{ transport.Transport }

func (b behind) Call(ctx context.Context, to kv.NodeID, m transport.Method, body []byte) ([]byte, error) {
	done := make(chan result, 2) // leave space for a second result, so that it is detected
	b.Go(ctx, to, m, body, func(reply []byte, err error) { done <- result{reply, err} })
	r := <-done
	if len(done) > 0 {
		return nil, errors.New("a call was answered twice")
	}
	return r.reply, r.err
}

// caseRun holds the state of one run of a Case.
type trial struct {
	*testing.T

	join Join
}

// Cases returns the whole suite, for callers that cannot use [Run]. Each case appears twice: once for Call
// and once for Go.
func Cases() []Case {
	all := demands()
	for _, c := range demands() {
		c.Name, c.behind = c.Name+", of calls that nobody waits for", true
		all = append(all, c)
	}
	return all
}

func demands() []Case {
	return []Case{
		{Name: "a call brings the reply and who asks", run: echo},
		{Name: "many calls at once are not mixed up", run: manyAtOnce},
		{Name: "bodies of every size arrive whole", run: sizes},
		{Name: "bodies over the limit are refused", run: overTheLimit},
		{Name: "nodes share no memory", run: noSharedMemory},
		{Name: "a call needs a deadline", run: needsDeadline},
		{Name: "a call whose context is over is not run", run: contextOver},
		{Name: "the deadline travels", run: deadlineTravels},
		{Name: "a call ends at its deadline", run: deadlineEnds},
		{Name: "a cancellation reaches the handler", run: cancellation},
		{Name: "the handler's context ends with the answer", run: contextEndsWithAnswer},
		{Name: "an unknown node", run: unknownNode},
		{Name: "a node that is not there", run: refused},
		{Name: "a node that comes back", run: comesBack},
		{Name: "a node that dies with the request", run: diesWithRequest},
		{Name: "the caller closes", run: callerCloses},
		{Name: "a busy node", run: busy},
		{Name: "only the first answer counts", run: firstAnswer},
		{Name: "an answer after the caller has gone", run: lateAnswer},
		{Name: "an answer after the node has closed", run: answerAfterClose},
		{Name: "slow requests delay nobody", run: slowRequests},
		{Name: "a stalled node delays no other", run: stalledNode},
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
const patience = 20 * time.Second

// timeoutContext returns a context that ends after d, or when the test ends.
func within(t trial, d time.Duration) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

// receive waits for a value from a channel, and fails the test on timeout.
func receive[T any](t trial, from <-chan T, what string) T {
	t.Helper()
	timer := time.NewTimer(patience)
	defer timer.Stop()
	select {
	case v := <-from:
		return v
	case <-timer.C:
		t.Fatalf("never came: %s", what)
		panic("unreachable")
	}
}

// echoHandler replies to each request with the request's body.
var echoing = transport.HandlerFunc(func(_ context.Context, req *transport.Request) { req.Reply(req.Body) })

// silentHandler never replies.
var silent = transport.HandlerFunc(func(context.Context, *transport.Request) {})

// servedRequest is a request together with its handler's context.
type served struct {
	*transport.Request

	ctx context.Context
}

// newCollector returns a handler that sends its requests to the returned channel, so that the test can reply
// to them.
func collecting(room int) (transport.Handler, <-chan served) {
	requests := make(chan served, room)
	return transport.HandlerFunc(func(ctx context.Context, req *transport.Request) {
		requests <- served{req, ctx}
	}), requests
}

// result is the outcome of a call made in another goroutine.
type result struct {
	reply []byte
	err   error
}

// startCall calls bob in a new goroutine, and returns a channel for the result.
func calling(ctx context.Context, from transport.Transport, body string) <-chan result {
	done := make(chan result, 1)
	go func() {
		reply, err := from.Call(ctx, bob, 1, []byte(body))
		done <- result{reply, err}
	}()
	return done
}
