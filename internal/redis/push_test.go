package redis

import (
	"io"
	"net"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/workerpool"
	"github.com/starling-kv/starling/internal/netio/listener"
	"github.com/starling-kv/starling/internal/netio/preauth"
)

// Subscribers that do not read their messages are disconnected when memory is needed, and other clients are
// unaffected.
func TestSlowSubscribersAreDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		open := func() (access.Table, access.SyncState) { return access.Table{}, access.Synced }
		s := &Server{
			Options: Options{
				Settings: Settings{HeldBytes: 4 << 20, Buckets: []string{"b"}}, Hub: NewHub(), Log: zap.NewNop(), Properties: fixedBuckets{},
				Gate: access.NewGate(access.Config{Table: open, Now: time.Now}),
			},
			conns: listener.New[*client](zap.NewNop()), port: listener.Port{MaxConns: 100, PreAuth: preauth.New(100, new(preauth.KnownSources))},
			workers: workerpool.New(), base: t.Context(),
		}
		listen := func(channel string) (c *client, far net.Conn) {
			near, far := net.Pipe()
			c = newClient(s, localConn{near})
			c.guest = s.conns.Add(c, near, &s.port, false)
			s.Hub.setSubscribed(c, 0, channel, true)
			return c, far
		}
		good, far := listen("good")
		got := make(chan int64)
		go func() {
			n, _ := io.Copy(io.Discard, far)
			got <- n
		}()
		message := make([]byte, 100<<10)
		publish := func(channel string, times int) (receivers int) {
			for range times {
				receivers += s.Hub.Deliver("b", []byte(channel), message)
				synctest.Wait()
			}
			return receivers
		}
		slow := make([]*client, 7)
		for i := range slow {
			channel := strconv.Itoa(i + 1)
			slow[i], _ = listen(channel)
			if n := publish(channel, 5); n != 5 {
				t.Errorf("%d of 5 messages were queued", n)
			}
		}
		if n := publish("1", 3); n != 1 {
			t.Errorf("%d more messages were queued for a slow subscriber, want 1", n)
		}
		isCut := func(c *client) bool {
			c.pushes.mu.Lock()
			defer c.pushes.mu.Unlock()
			return c.pushes.closed
		}
		countDropped := func() (n int) {
			for _, c := range slow {
				if isCut(c) {
					n++
				}
			}
			return n
		}
		if countDropped() != 1 {
			t.Errorf("%d subscribers were disconnected, want 1", countDropped())
		}
		if err := s.reserveMemory(&good.memory, 2<<20); err != nil || countDropped() < 2 || countDropped() == len(slow) {
			t.Errorf("reserving memory that slow subscribers hold: error %v, %d subscribers disconnected", err, countDropped())
		}
		before := countDropped()
		if err := s.reserveMemory(&good.memory, 4<<20); err == nil || countDropped() != before {
			t.Errorf("reserving more than can be freed: error %v, %d subscribers disconnected; want an error and none", err, countDropped()-before)
		}
		s.memory.Release(&good.memory, 2<<20)
		if n := publish("good", 50); n != 50 || isCut(good) {
			t.Errorf("the fast subscriber got %d of 50 messages", n)
		}
		for _, c := range s.conns.All() {
			_ = c.raw.Close()
		}
		s.workers.Close()
		if n := <-got; n < int64(50*len(message)) {
			t.Errorf("the fast subscriber got only %d bytes", n)
		}
		if n := s.memory.Used(); n != 0 {
			t.Errorf("%d bytes are still reserved at the end", n)
		}
	})
}
