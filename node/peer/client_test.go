package peer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/node/transport/transporttest"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var key = kv.Key{Bucket: "b", Name: "k"}

// stub implements the server's handlers. It records each request and returns err.
type stub struct {
	ReapRounds // nil; supplies the methods for batches, which the simulation tests

	err      error
	wait     chan bool // if set, blocking handlers wait until this channel is closed
	learnErr error
	slow     bool // if true, fetches block until the channel in the field wait is closed
	table    bucket.Table

	mu    sync.Mutex
	calls []string
	views []ring.View
}

func (s *stub) recordCall(what string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls = append(s.calls, what)
}

func (s *stub) recordedCalls() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.calls)
}

func (s *stub) Fetch(req message.FetchRequest) (message.FetchReply, error) {
	s.recordCall("fetch " + req.Key.Name)
	if s.slow {
		<-s.wait
	}
	return message.FetchReply{InSync: true, Reap: 7}, s.err
}

func (s *stub) FetchNow(req message.FetchRequest) (message.FetchReply, bool, error) {
	if s.slow {
		return message.FetchReply{}, true, nil
	}
	reply, err := s.Fetch(req)
	return reply, false, err
}

func (s *stub) ReadSettled(uint64, kv.Slot) (kv.Record, uint64, bool) { return kv.Record{}, 0, false }

func (s *stub) Match(*message.MatchRequest) (message.MatchReply, error) {
	return message.MatchReply{}, s.err
}

func (s *stub) Names(req message.ListRequest) (message.ListReply, error) {
	return message.ListReply{Names: []message.NameState{{Name: req.Prefix + "milk", Digest: 7}}}, s.err
}

func (s *stub) Value(req message.ValueRequest) ([]byte, error) {
	s.recordCall("value " + req.Key.Name)
	if s.wait != nil {
		<-s.wait
	}
	return []byte("value"), s.err
}

func (s *stub) Store(req message.StoreRequest, done func(error)) {
	s.recordCall("store " + req.Key.Name)
	done(s.err)
}

func (s *stub) ServeForward(_ context.Context, req message.ForwardRequest) (message.PutResult, error) {
	s.recordCall("forward " + req.Put.Key.Name)
	return message.PutResult{Dot: vclock.Dot{Actor: 1, Counter: 2}, Siblings: 3}, s.err
}

func (s *stub) ServeExact(context.Context, message.ExactRequest) (message.FetchReply, error) {
	return message.FetchReply{}, s.err
}

func (s *stub) Progress() uint64 { return 7 }

func (s *stub) ServeDeposit(req message.DepositRequest) ([]byte, error) { return req.Reply[:1], nil }

func (s *stub) TryServeForward(context.Context, message.ForwardRequest, func(message.PutResult, error)) bool {
	return false
}

func (s *stub) ServeRun(_ context.Context, req message.RunRequest) ([]byte, error) {
	s.recordCall("run " + req.Procedure.Key.Name)
	return req.Procedure.Body, s.err
}

func (s *stub) Learn(v ring.View) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.views = append(s.views, v)
	return s.learnErr
}

// pair is a cluster of two nodes. Node 1 has a client that reaches both.
type pair struct {
	client *Client
	local  *stub
	remote *stub
	server *Server
	net    *transporttest.Network
	raw    transport.Transport
	ctx    context.Context //nolint:containedctx // of all calls of a test
}

func withPair(t *testing.T, fn func(p *pair)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		p := &pair{local: &stub{}, remote: &stub{}, net: transporttest.NewNetwork()}
		p.server = NewServer(Handlers{Replica: p.remote, Coordinator: p.remote, Learn: p.remote.Learn})
		p.raw = p.net.Join(1, NewServer(Handlers{Replica: p.local, Coordinator: p.local, Learn: p.local.Learn}))
		remote := p.net.Join(2, p.server)
		p.client = NewClient(Config{Self: 1, Local: p.local, Transport: p.raw})
		var cancel context.CancelFunc
		p.ctx, cancel = context.WithTimeout(t.Context(), time.Second)
		fn(p)
		cancel()
		if err := errors.Join(p.raw.Close(), remote.Close()); err != nil {
			t.Error(err)
		}
		p.server.Wait()
		p.client.Wait()
	})
}

// fetch sends a fetch request and waits for the reply.
func (p *pair) fetch(to kv.NodeID, req message.FetchRequest) (reply message.FetchReply, err error) {
	done := make(chan struct{})
	p.client.Fetch(p.ctx, to, req, func(got message.FetchReply, failed error) {
		reply, err = got, failed
		close(done)
	})
	<-done
	return reply, err
}

func (p *pair) store(to kv.NodeID, req message.StoreRequest) error {
	done := make(chan error, 1)
	p.client.Store(p.ctx, to, req, func(err error) { done <- err })
	return <-done
}

// callAll makes one call of each kind and returns their errors by name.
func (p *pair) callAll(to kv.NodeID, f message.Fence) map[string]error {
	put := message.Put{Key: key}
	put.N = 3
	_, fetch := p.fetch(to, message.FetchRequest{Fence: f, Key: key})
	_, value := p.client.Value(p.ctx, to, message.ValueRequest{Fence: f, Key: key, Dot: vclock.Dot{Actor: 1, Counter: 1}})
	store := p.store(to, message.StoreRequest{Fence: f, Key: key})
	errs := map[string]error{"fetch": fetch, "value": value, "store": store}
	if to != 1 {
		done := make(chan error, 1)
		p.client.Forward(p.ctx, to, message.ForwardRequest{Fence: f, Put: put}, func(_ message.PutResult, err error) { done <- err })
		errs["forward"] = <-done
	}
	return errs
}

func TestCalls(t *testing.T) {
	withPair(t, func(p *pair) {
		for to, want := range map[kv.NodeID]*stub{1: p.local, 2: p.remote} {
			for name, err := range p.callAll(to, message.Fence{Digest: 5}) {
				if err != nil {
					t.Errorf("%s at %v: %v", name, to, err)
				}
			}
			asked := want.recordedCalls()
			if !slices.Equal(asked[:3], []string{"fetch k", "value k", "store k"}) || to == 2 && asked[3] != "forward k" {
				t.Errorf("node %v received calls %q", to, asked)
			}
			if err := p.client.Reachable(p.ctx, to); err != nil || !p.client.Connected(to) {
				t.Errorf("%v cannot be reached: %v", to, err)
			}
		}
		got, err := p.fetch(2, message.FetchRequest{Key: key})
		if err != nil || !got.InSync || got.Reap != 7 {
			t.Errorf("fetched %+v, %v", got, err)
		}
		b, err := p.client.Value(p.ctx, 2, message.ValueRequest{Key: key, Dot: vclock.Dot{Actor: 1, Counter: 1}})
		if err != nil || string(b) != "value" {
			t.Errorf("value %q, %v", b, err)
		}
	})
}

// Each kind of error keeps its type and fields when it crosses the transport.
func TestErrorsKeepTheirType(t *testing.T) {
	for name, tt := range map[string]struct {
		err    error
		notRun bool
		same   func(error) bool
	}{
		"stale": {&message.StaleViewError{}, true, func(err error) bool {
			_, ok := errors.AsType[*message.StaleViewError](err)
			return ok
		}},
		"not owner": {message.ErrNotOwner, true, func(err error) bool { return errors.Is(err, message.ErrNotOwner) }},
		"values": {&message.MissingBlobsError{Dots: []vclock.Dot{{Actor: 1, Counter: 2}}}, true, func(err error) bool {
			e, ok := errors.AsType[*message.MissingBlobsError](err)
			return ok && len(e.Dots) == 1
		}},
		"full": {&kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied, RetryAfter: time.Second}, false, func(err error) bool {
			e, ok := errors.AsType[*kv.Error](err)
			return ok && e.Code == kv.CodeDiskFull && e.Outcome == kv.NotApplied && e.RetryAfter == time.Second
		}},
		"other": {errors.New("input/output error"), false, func(err error) bool { return err.Error() == "input/output error" }},
	} {
		withPair(t, func(p *pair) {
			p.remote.err = tt.err
			for call, err := range p.callAll(2, message.Fence{}) {
				if err == nil || !tt.same(err) || message.NotRun(err) != tt.notRun {
					t.Errorf("%s: %s: %v (not run: %v)", name, call, err, message.NotRun(err))
				}
			}
		})
	}
}

// A call to a node that is down must be reported as certainly not executed. A call whose reply is lost must
// not, because it may have run.
func TestCallsThatFail(t *testing.T) {
	withPair(t, func(p *pair) {
		p.net.SetDown(2, true)
		for call, err := range p.callAll(2, message.Fence{}) {
			if !message.NotRun(err) {
				t.Errorf("%s at a node that is down: %v", call, err)
			}
		}
		if p.client.Connected(2) || p.client.Reachable(p.ctx, 2) == nil {
			t.Error("a node that is down is reported as reachable")
		}
		p.net.SetDown(2, false)
		p.net.Cut(2, 1, true)
		for call, err := range p.callAll(2, message.Fence{}) {
			// The first call, the fetch, must count as possibly executed. The later calls need not: the fetch
			// uses up the deadline, so they are never sent.
			if err == nil || call == "fetch" && message.NotRun(err) {
				t.Errorf("%s whose reply is lost: %v", call, err)
			}
		}
	})
}

// When requests carry the sender's ring layouts, the server must merge them once before it serves those
// requests. If the merge fails, it must serve none of them.
func TestAttachedViews(t *testing.T) {
	l, err := ring.Compute(ring.ClusterID{7}, 1, []ring.Member{{ID: 1, Name: "a", Address: "a:1", Weight: 1}}, 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	view, err := ring.View{}.With(l)
	if err != nil {
		t.Fatal(err)
	}
	f := message.Fence{Digest: view.Digest(), Full: view.Append(nil)}
	withPair(t, func(p *pair) {
		for call, err := range p.callAll(2, f) {
			if err != nil {
				t.Errorf("%s: %v", call, err)
			}
		}
		if len(p.remote.views) != 1 || p.remote.views[0].Digest() != view.Digest() {
			t.Errorf("merged %d views, want 1", len(p.remote.views))
		}
	})
	refused := func(p *pair, f message.Fence) {
		for call, err := range p.callAll(2, f) {
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.NotApplied {
				t.Errorf("%s: %v", call, err)
			}
		}
		if asked := p.remote.recordedCalls(); len(asked) > 0 {
			t.Errorf("served %q although the view was not merged", asked)
		}
	}
	withPair(t, func(p *pair) {
		p.remote.learnErr = errors.New("no space left on device")
		refused(p, f)
	})
	withPair(t, func(p *pair) { refused(p, message.Fence{Full: []byte("no view")}) })
}

// Malformed requests and unknown methods are rejected as not applied.
func TestMalformedRequests(t *testing.T) {
	withPair(t, func(p *pair) {
		for m := methodFetch; m <= methodForward; m++ {
			b, err := p.raw.Call(p.ctx, 2, m, []byte{9, 9})
			if err != nil || len(b) == 0 || b[0] != replyError {
				t.Fatalf("method %d: %x, %v", m, b, err)
			}
			if e, ok := errors.AsType[*kv.Error](message.DecodeError(b[1:])); !ok || e.Outcome != kv.NotApplied {
				t.Errorf("method %d: %v", m, e)
			}
		}
		if _, err := p.raw.Call(p.ctx, 2, 99, nil); !transport.NotRun(err) {
			t.Errorf("an unknown method: %v", err)
		}
		if asked := p.remote.recordedCalls(); len(asked) > 0 {
			t.Errorf("served %q", asked)
		}
	})
}

func TestEmptyReply(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := transporttest.NewNetwork()
		a := net.Join(1, transport.HandlerFunc(func(context.Context, *transport.Request) {}))
		b := net.Join(2, transport.HandlerFunc(func(_ context.Context, req *transport.Request) { req.Reply(nil) }))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		p := &pair{client: NewClient(Config{Self: 1, Local: &stub{}, Transport: a}), ctx: ctx}
		err := p.store(2, message.StoreRequest{Key: key})
		if !errors.Is(err, errEmptyReply) || message.NotRun(err) {
			t.Errorf("%v", err)
		}
		if err := errors.Join(a.Close(), b.Close()); err != nil {
			t.Error(err)
		}
	})
}

// A blocked fetch does not delay later requests on the same connection.
func TestSlowFetch(t *testing.T) {
	withPair(t, func(p *pair) {
		p.remote.wait, p.remote.slow = make(chan bool), true
		var waiting sync.WaitGroup
		waiting.Go(func() {
			got, err := p.fetch(2, message.FetchRequest{Key: key})
			if err != nil || got.Reap != 7 {
				t.Errorf("%+v, %v", got, err)
			}
		})
		synctest.Wait()
		if err := p.store(2, message.StoreRequest{Key: key}); err != nil {
			t.Error(err)
		}
		if asked := p.remote.recordedCalls(); !slices.Equal(asked, []string{"fetch k", "store k"}) {
			t.Errorf("received calls %q", asked)
		}
		close(p.remote.wait)
		waiting.Wait()
	})
}

// A local fetch that blocks does not block its caller.
func TestSlowLocalFetch(t *testing.T) {
	withPair(t, func(p *pair) {
		p.local.wait, p.local.slow = make(chan bool), true
		done := make(chan message.FetchReply, 1)
		p.client.Fetch(p.ctx, 1, message.FetchRequest{Key: key}, func(got message.FetchReply, err error) {
			if err != nil {
				t.Error(err)
			}
			done <- got
		})
		synctest.Wait()
		if len(done) > 0 {
			t.Error("the fetch returned before it was unblocked")
		}
		close(p.local.wait)
		if got := <-done; got.Reap != 7 {
			t.Errorf("%+v", got)
		}
	})
}

// The server limits the number of blocking requests, and rejects further ones as not run.
func TestServerIsBounded(t *testing.T) {
	withPair(t, func(p *pair) {
		p.remote.wait = make(chan bool)
		ask := func() error {
			_, err := p.client.Value(p.ctx, 2, message.ValueRequest{Key: key, Dot: vclock.Dot{Actor: 1, Counter: 1}})
			return err
		}
		var waiting sync.WaitGroup
		for range maxWorkers {
			waiting.Go(func() {
				if err := ask(); err != nil {
					t.Error(err)
				}
			})
		}
		synctest.Wait()
		if err := ask(); !message.NotRun(err) {
			t.Errorf("request %d: %v", maxWorkers+1, err)
		}
		// A non-blocking request must still be served while all workers are busy.
		if _, err := p.fetch(2, message.FetchRequest{Key: key}); err != nil {
			t.Error(err)
		}
		close(p.remote.wait)
		waiting.Wait()
		if err := ask(); err != nil {
			t.Error(err)
		}
	})
}

func TestRunAndDeposit(t *testing.T) {
	withPair(t, func(p *pair) {
		key := kv.Key{Bucket: "b", Name: "a"}
		req := message.RunRequest{Procedure: message.Procedure{Key: key, Body: []byte("x"), Options: message.Options{N: 3}}}
		var answer []byte
		done := make(chan error, 1)
		p.client.Run(p.ctx, 2, req, func(got []byte, err error) {
			answer = got
			done <- err
		})
		err := <-done
		if string(answer) != "x" || err != nil {
			t.Errorf("%q, %v", answer, err)
		}
		if reference, err := p.client.Deposit(p.ctx, 2, message.DepositRequest{Reply: []byte("job")}); string(reference) != "j" || err != nil {
			t.Errorf("the deposit returned %q, %v", reference, err)
		}
	})
}

// A node of release 0.8 would count any reply without an error as a grant.
func TestLeaseIsRefused(t *testing.T) {
	withPair(t, func(p *pair) {
		_, err := callDecoded(p.ctx, p.client, 2, methodLease, rawMessage("a request"), decodeBoolReply)
		if e, ok := errors.AsType[*kv.Error](err); !ok || !strings.Contains(e.Message, "--home") {
			t.Errorf("got %v, want a refusal that names the remedy", err)
		}
	})
}

// fakeScripts holds sources by name, and refuses those with an open parenthesis.
type fakeScripts map[string]string

func nameScript(source string) string { return fmt.Sprintf("%*s", shaLength, source) }

func (f fakeScripts) FindSource(sha string) (string, bool) {
	source, ok := f[sha]
	return source, ok
}

func (f fakeScripts) AddSource(source string) error {
	if strings.HasSuffix(source, "(") {
		return errors.New("syntax error")
	}
	f[nameScript(source)] = source
	return nil
}

func (f fakeScripts) Flush() { clear(f) }

func TestScriptsAreExchanged(t *testing.T) {
	withPair(t, func(p *pair) {
		p.server.Scripts = fakeScripts{}
		ask := func(verb ScriptVerb, text string) string {
			source, err := p.client.Script(p.ctx, 2, ScriptRequest{verb, text})
			if err != nil {
				t.Error(err)
			}
			return source
		}
		const source = "return 1"
		ask(ScriptLoad, source)
		if got := ask(ScriptFind, nameScript(source)); got != source {
			t.Errorf("found %q", got)
		}
		if got := ask(ScriptKnown, nameScript("return 2")+nameScript(source)); got != "01" {
			t.Errorf("known scripts: %q, want 01", got)
		}
		ask(ScriptFlush, "")
		if got := ask(ScriptFind, nameScript(source)); got != "" {
			t.Errorf("found %q after a flush", got)
		}
		if _, err := p.client.Script(p.ctx, 2, ScriptRequest{ScriptLoad, "return ("}); err == nil {
			t.Error("a script with a syntax error was cached")
		}
	})
}
