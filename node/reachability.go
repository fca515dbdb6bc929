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
	callersAsked  = 5 // at most, in one round
	callersServed = 16
	// callPause is between rounds while there is nobody to ask or this node is
	// not reached, callInterval while it is.
	callPause    = 2 * time.Second
	callInterval = 30 * time.Second
	// callTime bounds one call back, callGrace how much longer this node may take to
	// read it: that it is busy is no reason to call it unreached.
	callTime  = 3 * time.Second
	callGrace = 5 * time.Second
	// unreachedRounds is how many rounds in a row must fail.
	unreachedRounds = 2
)

// callBack is what one other node met when it called this one back: why it did
// not get through, empty where it did.
type callBack struct{ peer, gossip string }

// majority returns how many of the answers name a problem, and one of them, if
// those are more than half of the nodes that were asked. Who gave no answer does
// not count against this node: that one may be slow, cut off, or of a release
// that does not know the question.
func majority(asked int, answers []callBack, problem func(callBack) string) (failed int, why string) {
	for _, a := range answers {
		if p := problem(a); p != "" {
			failed, why = failed+1, p
		}
	}
	if 2*failed <= asked {
		return 0, ""
	}
	return failed, why
}

// callers finds out whether other nodes reach this one where it says that it is:
// it asks some of them to call back. It also answers those who ask this node.
type callers struct {
	*Node

	started   atomic.Bool            // the transport is there
	served    chan struct{}          // slots
	unreached atomic.Pointer[string] // why, and what helps; nil: reached, or not known
}

func newCallers(n *Node) *callers {
	return &callers{Node: n, served: make(chan struct{}, callersServed)}
}

// problem says why this node is not reached, and what helps. It is empty where
// the node is reached or has nobody to tell.
func (c *callers) problem() string {
	if why := c.unreached.Load(); why != nil {
		return *why
	}
	return ""
}

// run asks again and again until the node closes.
func (c *callers) run() {
	c.started.Store(true)
	failed := 0
	for wait := callPause / 2; deadline.Sleep(c.running, wait) == nil; {
		asked, answered, why := c.round()
		if why == "" {
			failed = 0
		} else {
			failed++
		}
		c.conclude(why, failed)
		switch {
		case asked == 0 || why != "":
			wait = callPause
		case answered == 0: // they may be of a release that does not know the question
			wait = min(2*wait, callInterval)
		default:
			wait = callInterval
		}
	}
}

// conclude takes over the outcome of a round.
func (c *callers) conclude(why string, failed int) {
	before := c.problem()
	switch {
	case why == "" && before != "":
		c.unreached.Store(nil)
		c.log.Info("the other nodes reach this one again")
	case failed >= unreachedRounds:
		c.unreached.Store(&why)
		if before == "" {
			c.log.Error("the other nodes do not reach this one", zap.String("why", why), doctor.NotReached.Field())
		}
	}
}

// round asks some of the nodes that are alive and in this node's cluster: others
// would not talk to it.
func (c *callers) round() (asked, answered int, why string) {
	cluster, bound := c.Views().Cluster()
	var others []membership.Peer
	for _, p := range c.gossip.Peers() {
		if p.ID != c.ID() && p.State == membership.Alive && bound && p.Cluster == cluster {
			others = append(others, p)
		}
	}
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	others = others[:min(len(others), callersAsked)]
	var mu sync.Mutex
	var answers []callBack
	var asking sync.WaitGroup
	for _, p := range others {
		asking.Go(func() {
			if a, err := c.ask(p.ID); err == nil {
				mu.Lock()
				defer mu.Unlock()
				answers = append(answers, a)
			}
		})
	}
	asking.Wait()
	return len(others), len(answers), c.judge(len(others), answers)
}

// judge says in words for the operator what the answers show.
func (c *callers) judge(asked int, answers []callBack) string {
	const text = "%d of %d other nodes do not reach this one at %s, the address that it advertises for %s (%s): " +
		"after a crash and a start at a new address this passes within about ten seconds; otherwise " +
		"set --advertise-host to the address of this machine that they can reach, have --%s (%s) listen there, and open its port"
	if n, why := majority(asked, answers, func(a callBack) string { return a.peer }); n > 0 {
		return fmt.Sprintf(text, n, asked, c.peerAddress(), "its peers", why, "peer", c.listeners.peer.Addr())
	}
	if n, why := majority(asked, answers, func(a callBack) string { return a.gossip }); n > 0 {
		return fmt.Sprintf(text, n, asked, c.gossip.Address(), "gossip", why, "gossip", c.cfg.Gossip)
	}
	return ""
}

// ask has one node call back.
func (c *callers) ask(id kv.NodeID) (callBack, error) {
	ctx, cancel := context.WithTimeout(c.running, callTime+callGrace)
	defer cancel()
	token := random()
	called, forget := c.gossip.ExpectCall(token)
	defer forget()
	reply, err := c.tcp.Call(ctx, id, methodCallBack, callBackRequest(token))
	if err != nil {
		return callBack{}, err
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

// handler answers those who ask to be called back, and leaves the rest to next.
func (c *callers) handler(next transport.Handler) transport.Handler {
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
		case c.served <- struct{}{}:
		default:
			req.Refuse("enough others are being called back")
			return
		}
		c.serving.Go(func() {
			defer func() { <-c.served }()
			c.answer(ctx, req)
		})
	})
}

// answer calls a node back at the addresses that this node knows of it: those in
// a request could lead anywhere.
func (c *callers) answer(ctx context.Context, req *transport.Request) {
	token, err := decodeCallBackRequest(req.Body)
	if err != nil {
		req.Refuse(err.Error())
		return
	}
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	req.Reply(callBack{
		peer:   reasonOf(c.tcp.Reachable(ctx, req.From.ID)),
		gossip: reasonOf(c.gossip.CallBack(req.From.ID, token)),
	}.encode())
}

// maxReason bounds a reason, in bytes.
const maxReason = 200

// reasonOf says why an address was not reached.
func reasonOf(err error) string {
	if err == nil {
		return ""
	}
	if call, ok := errors.AsType[*transport.CallError](err); ok {
		err = call.Err
	}
	text := err.Error()
	return text[:min(len(text), maxReason)]
}

func callBackRequest(token uint64) []byte { return binary.BigEndian.AppendUint64(nil, token) }

func decodeCallBackRequest(b []byte) (token uint64, err error) {
	r := wire.NewReader(b)
	token = r.Uint64()
	return token, r.Close()
}

func (a callBack) encode() []byte {
	return wire.AppendString(wire.AppendString(nil, a.peer), a.gossip)
}

func decodeCallBack(b []byte) (callBack, error) {
	r := wire.NewReader(b)
	a := callBack{peer: r.String(maxReason), gossip: r.String(maxReason)}
	return a, r.Close()
}

const (
	linksEvery  = 5 * time.Second
	linksAgain  = time.Second // while a member is out of reach
	linkTimeout = 3 * time.Second

	maxConcurrentDials = 16
)

// links find out which members this node cannot reach, the ones that gossip believes down
// included: a member that runs may have another secret, or a port that is closed one way.
type links struct {
	*Node

	mu     sync.Mutex
	failed map[kv.NodeID]error
}

// run tries again and again until the node closes.
func (l *links) run() {
	for wait := linksEvery; deadline.Sleep(l.running, wait) == nil; {
		failed := l.try()
		l.mu.Lock()
		l.failed = failed
		l.mu.Unlock()
		if wait = linksEvery; len(failed) > 0 {
			wait = linksAgain
		}
	}
}

// try connects to all other members, and returns the errors.
func (l *links) try() map[kv.NodeID]error {
	ctx, cancel := context.WithTimeout(l.running, linkTimeout)
	defer cancel()
	members := l.members()
	errs := make([]error, len(members))
	var trying errgroup.Group
	trying.SetLimit(maxConcurrentDials)
	for i, m := range members {
		trying.Go(func() error {
			errs[i] = l.reach(ctx, m.ID)
			return nil
		})
	}
	_ = trying.Wait() // none fails
	failed := make(map[kv.NodeID]error)
	for i, err := range errs {
		if err != nil {
			failed[members[i].ID] = err
		}
	}
	return failed
}

// reach connects to a node, or finds out whether the next connection will come about.
func (l *links) reach(ctx context.Context, id kv.NodeID) error {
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

// members returns the other members of all layouts in force, except those that were removed or
// replaced: nobody is meant to reach them, and a new node may have the same name.
func (l *links) members() []ring.Member {
	return slices.DeleteFunc(slices.Clone(l.Prospects().Present().Members()), func(m ring.Member) bool { return m.ID == l.ID() })
}

// broken returns why this node did not reach a member at the last attempt, nil if it did, or has
// reached the member since.
func (l *links) broken(id kv.NodeID) error {
	if _, moved := l.tcp.Moved(id); l.tcp.Connected(id) && !moved {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failed[id]
}

// unreached describes the members that this node does not reach.
func (l *links) unreached() (all []schema.Unreached) {
	for _, m := range l.members() {
		if err := l.broken(m.ID); err != nil {
			address, _ := l.gossip.Resolve(m.ID) // a member has one
			all = append(all, schema.Unreached{Node: m.Name, Address: address, Why: whyUnreached(err), Calls: l.tcp.Calls(m.ID)})
		}
	}
	return all
}

func whyUnreached(err error) string {
	if refused, ok := errors.AsType[*transport.HandshakeError](err); ok {
		return refused.Reason.String()
	}
	if errors.Is(err, syscall.ECONNREFUSED) {
		return schema.UnreachedRefused
	}
	return schema.UnreachedSilent
}
