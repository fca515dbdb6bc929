package transport

import (
	"context"
	"errors"
	"io"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// pipeListener is a listener that accepts the connections sent to its channel.
type pipeListener chan net.Conn

func (l pipeListener) Accept() (net.Conn, error) {
	if c, ok := <-l; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}

func (l pipeListener) Close() error { close(l); return nil }
func (pipeListener) Addr() net.Addr { return &net.TCPAddr{} }

// pipeCluster connects transports through in-memory pipes, so that they can run in virtual time. A node's
// address is its id.
type pipeCluster struct {
	t         *testing.T
	members   int
	hasTLS    bool
	listeners map[string]pipeListener
}

func newPipeCluster(t *testing.T, members int) *pipeCluster {
	t.Helper()
	return &pipeCluster{t: t, members: members, listeners: make(map[string]pipeListener)}
}

func formatPipeAddress(id kv.NodeID) string { return strconv.Itoa(int(id)) }

func (c *pipeCluster) dial(_ context.Context, _, addr string) (net.Conn, error) {
	near, far := net.Pipe()
	c.listeners[addr] <- far
	return near, nil
}

func (c *pipeCluster) startNode(id kv.NodeID, dial func(context.Context, string, string) (net.Conn, error)) *TCP {
	c.t.Helper()
	listener := make(pipeListener)
	c.listeners[formatPipeAddress(id)] = listener
	tr, err := NewTCP(Options{
		Listener: listener, Dial: dial, Plain: !c.hasTLS, MaxDialing: 4,
		Handler:      HandlerFunc(func(_ context.Context, req *Request) { req.Reply(nil) }),
		Secrets:      func() secret.Set { return secret.Set{[]byte("a secret of the cluster, random elsewhere")} },
		Local:        func() Hello { return Hello{Cluster: [16]byte{1}, Node: id, Release: release.Current} },
		Resolve:      func(id kv.NodeID) (string, bool) { return formatPipeAddress(id), true },
		Rand:         func() float64 { return 0.5 },
		CountMembers: func() int { return c.members },
	})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { tr.Close() })
	return tr
}

// reachAll dials the nodes from first to last concurrently, and returns how many of the attempts failed.
func reachAll(from *TCP, first, last kv.NodeID) int {
	var failed atomic.Int64
	var calls sync.WaitGroup
	for id := first; id <= last; id++ {
		calls.Go(func() {
			if reachWithin(from, id, time.Hour) != nil {
				failed.Add(1)
			}
		})
	}
	calls.Wait()
	return int(failed.Load())
}

func reachWithin(from *TCP, to kv.NodeID, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return from.Reachable(ctx, to)
}

// hookedConn calls a function before each write, and discards the write if the function returns false.
type hookedConn struct {
	net.Conn
	beforeWrite func() bool
}

func (c hookedConn) Write(b []byte) (int, error) {
	if !c.beforeWrite() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// Every write of the dialing node waits for one shared processor, and occupies it for 30 ms. If all 98
// handshakes ran concurrently, each would take 6 s and time out.
func TestStarvedNodeConnectsToAllMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, processor := newPipeCluster(t, 99), make(chan struct{}, 1)
		for id := kv.NodeID(2); id <= 99; id++ {
			c.startNode(id, c.dial)
		}
		a := c.startNode(1, func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := c.dial(ctx, network, addr)
			var writes atomic.Int64
			return hookedConn{conn, func() bool {
				if writes.Add(1) <= 2 { // the hello and the proof
					processor <- struct{}{}
					time.Sleep(30 * time.Millisecond)
					<-processor
				}
				return true
			}}, err
		})
		if failed, dials := reachAll(a, 2, 99), a.Stats().Dials; failed > 0 || dials != 98*laneCount {
			t.Errorf("%d of 98 attempts failed, with %d dials", failed, dials)
		}
	})
}

// A handshake that takes 3 s succeeds in a large cluster, and is given up in a small one.
func TestSlowHandshake(t *testing.T) {
	for members, succeeds := range map[int]bool{smallCluster: false, smallCluster + 1: true} {
		synctest.Test(t, func(t *testing.T) {
			c := newPipeCluster(t, members)
			c.startNode(2, c.dial)
			a := c.startNode(1, func(ctx context.Context, network, addr string) (net.Conn, error) {
				conn, err := c.dial(ctx, network, addr)
				delay := sync.OnceFunc(func() { time.Sleep(3 * time.Second) })
				return hookedConn{conn, func() bool { delay(); return true }}, err
			})
			if err := reachWithin(a, 2, time.Hour); (err == nil) != succeeds {
				t.Errorf("%d members: %v", members, err)
			}
		})
	}
}

// A starved node that counts few members closes a connection after 2 s, which must not look as if it had TLS disabled.
func TestLateCloseCountsAsTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newPipeCluster(t, 99)
		c.hasTLS = true
		a := c.startNode(1, func(context.Context, string, string) (net.Conn, error) {
			near, far := net.Pipe()
			go io.Copy(io.Discard, far) //nolint:errcheck // ends when the pipe is closed
			time.AfterFunc(2*time.Second, func() { far.Close() })
			return near, nil
		})
		err := reachWithin(a, 2, time.Hour)
		if refused, ok := errors.AsType[*HandshakeError](err); !ok || refused.Reason != ReasonTimeout || a.Stats().Dials != 1 {
			t.Errorf("%v after %d dials, want a timeout after one", err, a.Stats().Dials)
		}
	})
}

// A paused node that resumes and connects to this one is dialed before the nodes that are still paused.
func TestReturnedPeerLeavesTheQueueOfSilentOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newPipeCluster(t, 99)
		var hasResumed atomic.Bool
		b := c.startNode(2, c.dial)
		a := c.startNode(1, func(ctx context.Context, network, addr string) (net.Conn, error) {
			if addr == formatPipeAddress(2) && hasResumed.Load() {
				return c.dial(ctx, network, addr)
			}
			near, far := net.Pipe()
			go io.Copy(io.Discard, far) //nolint:errcheck // ends when the dialer gives up
			return near, nil
		})
		reachAll(a, 2, 14)
		time.Sleep(time.Minute)
		var paused sync.WaitGroup
		paused.Go(func() { reachAll(a, 3, 14) })
		time.Sleep(100 * time.Millisecond)
		if err := reachWithin(a, 2, 100*time.Millisecond); !errors.Is(err, ErrDialQueued) {
			t.Errorf("before the node resumed: %v", err)
		}
		hasResumed.Store(true)
		if err := errors.Join(reachWithin(b, 1, time.Second), reachWithin(a, 2, time.Second)); err != nil {
			t.Error(err)
		}
		paused.Wait()
	})
}

// Nodes that do not respond must not hold up the connection to a healthy one.
func TestSilentPeersDoNotBlockDials(t *testing.T) {
	hostDown := func(ctx context.Context) (net.Conn, error) { <-ctx.Done(); return nil, ctx.Err() }
	paused := func(context.Context) (net.Conn, error) {
		near, far := net.Pipe()
		go io.Copy(io.Discard, far) //nolint:errcheck // ends when the dialer gives up
		return near, nil
	}
	for _, test := range []struct {
		name    string
		members int
		dial    func(context.Context) (net.Conn, error)
		isKnown bool // whether an earlier attempt has shown that the peers are silent
		want    error
	}{
		{name: "small cluster", members: smallCluster, dial: paused},
		{name: "hosts are down", members: 99, dial: hostDown},
		{name: "known to be paused", members: 99, dial: paused, isKnown: true},
		{name: "newly paused", members: 99, dial: paused, want: ErrDialQueued},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newPipeCluster(t, test.members)
				c.startNode(2, c.dial)
				a := c.startNode(1, func(ctx context.Context, network, addr string) (net.Conn, error) {
					if addr == formatPipeAddress(2) {
						return c.dial(ctx, network, addr)
					}
					return test.dial(ctx)
				})
				if test.isKnown {
					reachAll(a, 3, 10)
				}
				var silent sync.WaitGroup
				silent.Go(func() { reachAll(a, 3, 10) })
				time.Sleep(100 * time.Millisecond)
				if err := reachWithin(a, 2, time.Second); !errors.Is(err, test.want) || (err != nil && !NotRun(err)) {
					t.Errorf("got %v, want %v", err, test.want)
				}
				silent.Wait()
			})
		})
	}
}

// An idle link of a large cluster carries fewer pings. At every size, it stays open while the peer lives, and ends
// equally soon after the peer has fallen silent.
func TestPingsOfAnIdleLink(t *testing.T) {
	for _, test := range []struct {
		name        string
		members     int
		least, most uint64 // frames that the dialer sends in a minute
	}{
		{"small cluster", smallCluster, 85, 95},
		{"large cluster", 99, 35, 40},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newPipeCluster(t, test.members)
				var isCut atomic.Bool
				b := c.startNode(2, c.dial)
				time.Sleep(300 * time.Millisecond) // the two nodes tick at different times
				a := c.startNode(1, func(ctx context.Context, network, addr string) (net.Conn, error) {
					conn, err := c.dial(ctx, network, addr)
					return hookedConn{conn, func() bool { return !isCut.Load() }}, err
				})
				if err := reachWithin(a, 2, time.Second); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Minute + 100*time.Millisecond)
				if sent := a.Stats().BytesOut / frameOverhead; sent < test.least || sent > test.most || !a.Connected(2) {
					t.Errorf("%d frames sent, want %d to %d; connected: %v", sent, test.least, test.most, a.Connected(2))
				}
				isCut.Store(true)
				time.Sleep(7 * time.Second)
				if b.HasInbound(1) {
					t.Error("the link is still open after 7 s of silence")
				}
			})
		})
	}
}

// During a topology change, the two ends of a link may count different numbers of members.
func TestPaceToleratesDifferentCounts(t *testing.T) {
	const limit = 5
	for members := 1; members < 1000; members++ {
		sender, receiver := choosePace(members+2*smallCluster, limit), choosePace(members, limit)
		for i := range sender {
			if longestGap := sender[i].pingAfter + 1; longestGap >= receiver[i].maxSilent {
				t.Fatalf("%d members, lane %d: %+v sends too rarely for %+v", members, i, sender[i], receiver[i])
			}
		}
	}
}
