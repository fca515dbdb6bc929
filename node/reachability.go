package node

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/ring"
)

// methodCallBack asks a node to call the asking one back. Package peer has the
// methods below it.
const methodCallBack transport.Method = 128

// The rounds in which other nodes are asked.
const (
	maxCallersPerRound     = 5 // at most, in one round
	maxConcurrentCallBacks = 16
	// callRetryDelay is between rounds while there is nobody to ask or this node is
	// not reached, callInterval while it is.
	callRetryDelay = 2 * time.Second
	callInterval   = 30 * time.Second
	// callTimeout bounds one call back, callGrace how much longer this node may take to
	// read it: that it is busy is no reason to call it unreached.
	callTimeout = 3 * time.Second
	callGrace   = 5 * time.Second
	// maxFailedRounds is how many rounds in a row must fail.
	maxFailedRounds = 2
)

// callBackResult is what one other node met when it called this one back: why it did
// not get through, empty where it did.
type callBackResult struct{ peer, gossip string }

// majorityFailure returns how many of the answers name a problem, and one of them, if
// those are more than half of the nodes that were asked. Who gave no answer does
// not count against this node: that one may be slow, cut off, or of a release
// that does not know the question.
func majorityFailure(asked int, replies []callBackResult, problem func(callBackResult) string) (failed int, why string) {
	for _, a := range replies {
		if p := problem(a); p != "" {
			failed, why = failed+1, p
		}
	}
	if 2*failed <= asked {
		return 0, ""
	}
	return failed, why
}

// inboundProber finds out whether other nodes reach this one where it says that it is:
// it asks some of them to call back. It also answers those who ask this node.
type inboundProber struct {
	*Node

	started   atomic.Bool            // the transport is there
	semaphore chan struct{}          // slots
	diagnosis atomic.Pointer[string] // why, and what helps; nil: reached, or not known
}

func newInboundProber(n *Node) *inboundProber {
	return &inboundProber{Node: n, semaphore: make(chan struct{}, maxConcurrentCallBacks)}
}

// currentProblem says why this node is not reached, and what helps. It is empty where
// the node is reached or has nobody to tell.
func (c *inboundProber) currentProblem() string {
	if why := c.diagnosis.Load(); why != nil {
		return *why
	}
	return ""
}

// run asks again and again until the node closes.
func (c *inboundProber) run() {
	c.started.Store(true)
	failed := 0
	for wait := callRetryDelay / 2; deadline.Sleep(c.running, wait) == nil; {
		asked, replied, why := c.runRound()
		if why == "" {
			failed = 0
		} else {
			failed++
		}
		c.recordRound(why, failed)
		switch {
		case asked == 0 || why != "":
			wait = callRetryDelay
		case replied == 0: // they may be of a release that does not know the question
			wait = min(2*wait, callInterval)
		default:
			wait = callInterval
		}
	}
}

// recordRound takes over the outcome of a round.
func (c *inboundProber) recordRound(why string, failed int) {
	before := c.currentProblem()
	switch {
	case why == "" && before != "":
		c.diagnosis.Store(nil)
		c.log.Info("the other nodes reach this one again")
	case failed >= maxFailedRounds:
		c.diagnosis.Store(&why)
		if before == "" {
			c.log.Error("the other nodes do not reach this one", zap.String("why", why), doctor.NotReached.Field())
		}
	}
}

// runRound asks some of the nodes that are alive and in this node's cluster: others
// would not talk to it.
func (c *inboundProber) runRound() (asked, replied int, why string) {
	cluster, bound := c.Views().Cluster()
	var others []membership.Peer
	for _, p := range c.gossip.Peers() {
		if p.ID != c.ID() && p.State == membership.Alive && bound && p.Cluster == cluster {
			others = append(others, p)
		}
	}
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	others = others[:min(len(others), maxCallersPerRound)]
	var mu sync.Mutex
	var replies []callBackResult
	var calls sync.WaitGroup
	for _, p := range others {
		calls.Go(func() {
			if a, err := c.requestCallBack(p.ID); err == nil {
				mu.Lock()
				defer mu.Unlock()
				replies = append(replies, a)
			}
		})
	}
	calls.Wait()
	return len(others), len(replies), c.diagnoseResults(len(others), replies)
}

// diagnoseResults says in words for the operator what the answers show.
func (c *inboundProber) diagnoseResults(asked int, replies []callBackResult) string {
	const text = "%d of %d other nodes do not reach this one at %s, the address that it advertises for %s (%s): " +
		"after a crash and a start at a new address this passes within about ten seconds; otherwise " +
		"set --advertise-host to the address of this machine that they can reach, have --%s (%s) listen there, and open its port"
	if n, why := majorityFailure(asked, replies, func(a callBackResult) string { return a.peer }); n > 0 {
		return fmt.Sprintf(text, n, asked, c.peerAddress(), "its peers", why, "peer", c.listeners.peer.Addr())
	}
	if n, why := majorityFailure(asked, replies, func(a callBackResult) string { return a.gossip }); n > 0 {
		return fmt.Sprintf(text, n, asked, c.gossip.Address(), "gossip", why, "gossip", c.cfg.Gossip)
	}
	return ""
}

// requestCallBack has one node call back.
func (c *inboundProber) requestCallBack(id kv.NodeID) (callBackResult, error) {
	ctx, cancel := context.WithTimeout(c.running, callTimeout+callGrace)
	defer cancel()
	token := randomUint64()
	called, forget := c.gossip.ExpectCall(token)
	defer forget()
	reply, err := c.tcp.Call(ctx, id, methodCallBack, encodeCallBackRequest(token))
	if err != nil {
		return callBackResult{}, err
	}
	a, err := decodeCallBack(reply)
	if err != nil || a.gossip != "" {
		return a, err
	}
	grace := time.NewTimer(callGrace)
	defer grace.Stop()
	select {
	case <-called:
	case <-ctx.Done():
		return a, ctx.Err()
	case <-grace.C:
		a.gossip = "another process answers there"
	}
	return a, nil
}

// wrapHandler answers those who ask to be called back, and leaves the rest to next.
func (c *inboundProber) wrapHandler(next transport.Handler) transport.Handler {
	return transport.HandlerFunc(func(ctx context.Context, req *transport.Request) {
		if req.Method != methodCallBack {
			next.Handle(ctx, req)
			return
		}
		if !c.started.Load() {
			req.Refuse("the node is starting")
			return
		}
		select {
		case c.semaphore <- struct{}{}:
		default:
			req.Refuse("enough others are being called back")
			return
		}
		c.serving.Go(func() {
			defer func() { <-c.semaphore }()
			c.serveCallBack(ctx, req)
		})
	})
}

// serveCallBack calls a node back at the addresses that this node knows of it: those in
// a request could lead anywhere.
func (c *inboundProber) serveCallBack(ctx context.Context, req *transport.Request) {
	token, err := decodeCallBackRequest(req.Body)
	if err != nil {
		req.Refuse(err.Error())
		return
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	req.Reply(callBackResult{
		peer:   failureReason(c.tcp.Reachable(ctx, req.From.ID)),
		gossip: failureReason(c.gossip.CallBack(req.From.ID, token)),
	}.encode())
}

// maxReasonBytes bounds a reason, in bytes.
const maxReasonBytes = 200

// failureReason says why an address was not reached.
func failureReason(err error) string {
	if err == nil {
		return ""
	}
	if call, ok := errors.AsType[*transport.CallError](err); ok {
		err = call.Err
	}
	text := err.Error()
	return text[:min(len(text), maxReasonBytes)]
}

func encodeCallBackRequest(token uint64) []byte { return binary.BigEndian.AppendUint64(nil, token) }

func decodeCallBackRequest(b []byte) (token uint64, err error) {
	r := wire.NewReader(b)
	token = r.Uint64()
	return token, r.Close()
}

func (a callBackResult) encode() []byte {
	return wire.AppendString(wire.AppendString(nil, a.peer), a.gossip)
}

func decodeCallBack(b []byte) (callBackResult, error) {
	r := wire.NewReader(b)
	a := callBackResult{peer: r.String(maxReasonBytes), gossip: r.String(maxReasonBytes)}
	return a, r.Close()
}

const (
	dialInterval   = 5 * time.Second
	dialRetryDelay = time.Second // while a member is out of reach
	dialTimeout    = 3 * time.Second

	maxConcurrentDials = 16
)

// outboundProber find out which members this node cannot reach, the ones that gossip believes down
// included: a member that runs may have another secret, or a port that is closed one way.
type outboundProber struct {
	*Node

	mu     sync.Mutex
	failed map[kv.NodeID]error
}

// run tries again and again until the node closes.
func (l *outboundProber) run() {
	for wait := dialInterval; deadline.Sleep(l.running, wait) == nil; {
		failed := l.dialAll()
		l.mu.Lock()
		l.failed = failed
		l.mu.Unlock()
		if wait = dialInterval; len(failed) > 0 {
			wait = dialRetryDelay
		}
	}
}

// dialAll connects to all other members, and returns the errors.
func (l *outboundProber) dialAll() map[kv.NodeID]error {
	ctx, cancel := context.WithTimeout(l.running, dialTimeout)
	defer cancel()
	members := l.dialTargets()
	errs := make([]error, len(members))
	var group errgroup.Group
	group.SetLimit(maxConcurrentDials)
	for i, m := range members {
		group.Go(func() error {
			errs[i] = l.dialMember(ctx, m.ID)
			return nil
		})
	}
	_ = group.Wait() // none fails
	failed := make(map[kv.NodeID]error)
	for i, err := range errs {
		if err != nil {
			failed[members[i].ID] = err
		}
	}
	return failed
}

// dialMember connects to a node, or finds out whether the next connection will come about.
func (l *outboundProber) dialMember(ctx context.Context, id kv.NodeID) error {
	address, moved := l.tcp.Moved(id)
	if !moved {
		return l.tcp.Reachable(ctx, id)
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return err
	}
	return conn.Close()
}

// dialTargets returns the other members of all layouts in force, except those that were removed or
// replaced: nobody is meant to reach them, and a new node may have the same name.
func (l *outboundProber) dialTargets() []ring.Member {
	return slices.DeleteFunc(slices.Clone(l.PendingLayouts().Present().Members()), func(m ring.Member) bool { return m.ID == l.ID() })
}

// lastError returns why this node did not reach a member at the last attempt, nil if it did, or has
// reached the member since.
func (l *outboundProber) lastError(id kv.NodeID) error {
	if _, moved := l.tcp.Moved(id); l.tcp.Connected(id) && !moved {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failed[id]
}

// listUnreachable describes the members that this node does not reach.
func (l *outboundProber) listUnreachable() (all []schema.Unreached) {
	for _, m := range l.dialTargets() {
		if err := l.lastError(m.ID); err != nil {
			address, _ := l.gossip.Resolve(m.ID) // a member has one
			all = append(all, schema.Unreached{Node: m.Name, Address: address, Why: unreachableReason(err), Calls: l.tcp.Calls(m.ID)})
		}
	}
	return all
}

func unreachableReason(err error) string {
	if refused, ok := errors.AsType[*transport.HandshakeError](err); ok {
		return refused.Reason.String()
	}
	if errors.Is(err, syscall.ECONNREFUSED) {
		return schema.UnreachedRefused
	}
	return schema.UnreachedSilent
}
