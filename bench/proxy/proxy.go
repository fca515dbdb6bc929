package proxy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// Fault says what the proxy does to frames. The zero Fault forwards all of them unchanged.
type Fault struct {
	// Drop is the probability, in [0, 1], that a frame is silently dropped.
	Drop float64
	// Slow, if above 1, is the factor by which the node appears slower. The proxy delays every reply until
	// the call has taken that multiple of its real duration.
	Slow float64
}

// maxDelay limits how long a reply is delayed.
const maxDelay = 2 * time.Second

// Proxy forwards connections to a node. It is safe for concurrent use.
type Proxy struct {
	listener       net.Listener
	target         string
	seed           uint64
	fault          atomic.Pointer[Fault]
	frames         atomic.Uint64
	dropped        atomic.Uint64
	protocolErrors atomic.Uint64

	ctx     context.Context //nolint:containedctx // ends with Close
	stop    context.CancelFunc
	running sync.WaitGroup
	closing sync.Once
}

// Listen starts a proxy that listens on addr and forwards to target, both given as host:port. seed determines
// which frames are dropped.
func Listen(ctx context.Context, addr, target string, seed uint64) (*Proxy, error) {
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", addr)
	if err != nil {
		return nil, fmt.Errorf("proxy: %w", err)
	}
	p := &Proxy{listener: ln, target: target, seed: seed}
	p.fault.Store(new(Fault))
	p.ctx, p.stop = context.WithCancel(context.WithoutCancel(ctx))
	p.running.Go(p.acceptLoop)
	return p, nil
}

// Addr returns the address on which the proxy listens.
func (p *Proxy) Addr() net.Addr { return p.listener.Addr() }

// Set replaces the current fault on all connections.
func (p *Proxy) Set(f Fault) { p.fault.Store(&f) }

// Frames returns the number of frames received in both directions, and how many of them were dropped.
func (p *Proxy) Frames() (all, dropped uint64) { return p.frames.Load(), p.dropped.Load() }

// ProtocolErrors returns the number of connections that were closed because they did not speak the protocol
// between nodes.
func (p *Proxy) ProtocolErrors() uint64 { return p.protocolErrors.Load() }

// Close closes all connections and waits for the proxy's goroutines. It may be called more than once.
func (p *Proxy) Close() error {
	var err error
	p.closing.Do(func() {
		p.stop()
		err = p.listener.Close()
	})
	p.running.Wait()
	return err
}

func (p *Proxy) acceptLoop() {
	for n := uint64(0); ; n += 2 {
		dialer, err := p.listener.Accept()
		if err != nil {
			return
		}
		p.running.Go(func() { p.serveConn(dialer, n) })
	}
}

// serveConn forwards one connection until either side closes it.
func (p *Proxy) serveConn(dialer net.Conn, n uint64) {
	defer func() { _ = dialer.Close() }()
	node, err := new(net.Dialer).DialContext(p.ctx, "tcp", p.target)
	if err != nil {
		return // the dialer sees its connection close, as it would without a proxy
	}
	defer func() { _ = node.Close() }()
	unhook := context.AfterFunc(p.ctx, func() { _, _ = dialer.Close(), node.Close() })
	defer unhook()
	pair := newPair(p, dialer, node)
	var pumps sync.WaitGroup
	pumps.Go(func() { p.runDirection(dialer, node, pair.forwardRequests, n) })
	pumps.Go(func() { p.runDirection(dialer, node, pair.forwardReplies, n+1) })
	pumps.Wait()
	pair.delayed.Wait()
}

// runDirection forwards one direction of a connection, and closes both sides when it ends.
func (p *Proxy) runDirection(dialer, node net.Conn, direction func(seed uint64) error, n uint64) {
	if err := direction(p.seed + n); errors.Is(err, errFrame) {
		p.protocolErrors.Add(1)
	}
	_, _ = dialer.Close(), node.Close()
}
