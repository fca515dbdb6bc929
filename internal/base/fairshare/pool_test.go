package fairshare

import (
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

const testLimit = 80

// A holding is a user and an amount.
type holding [2]int

type testPool struct {
	Pool

	evicted []holding
}

func (p *testPool) take(h holding) (*Share, bool) {
	s := new(Share)
	s.SetUser(User(h[0]))
	p.Join(s, func() { p.evicted = append(p.evicted, h) })
	return s, p.Acquire(s, h[1], testLimit)
}

func TestLargestUserYields(t *testing.T) {
	for name, c := range map[string]struct {
		held, evicted []holding
		request       holding
		protected     int
		ok            bool
	}{
		"a lone user takes all":    {request: holding{1, 80}, ok: true},
		"but no more":              {held: []holding{{1, 80}}, request: holding{1, 1}},
		"users count, not shares":  {held: []holding{{1, 30}, {2, 26}, {2, 24}}, request: holding{3, 5}, evicted: []holding{{2, 26}}, ok: true},
		"similar users stay":       {held: []holding{{1, 50}, {2, 30}}, request: holding{2, 1}},
		"small users stay":         {held: []holding{{1, 40}, {2, 40}}, request: holding{3, 1}, protected: 40},
		"common shares stay":       {held: []holding{{0, 80}}, request: holding{1, 1}},
		"no eviction in vain":      {held: []holding{{0, 50}, {1, 10}, {1, 10}, {1, 10}}, request: holding{2, 15}},
		"one eviction serves many": {held: []holding{{1, 41}, {1, 39}, {2, 5}}, request: holding{3, 5}, evicted: []holding{{1, 41}}, ok: true},
		"several victims": {
			held: []holding{{1, 22}, {1, 21}, {1, 19}, {1, 18}}, request: holding{2, 25}, evicted: []holding{{1, 22}, {1, 21}}, ok: true,
		},
	} {
		p := &testPool{Pool: Pool{Protected: c.protected}}
		for _, h := range c.held {
			p.take(h)
		}
		if _, ok := p.take(c.request); ok != c.ok || !slices.Equal(p.evicted, c.evicted) {
			t.Errorf("%s: granted %t, evicted %v", name, ok, p.evicted)
		}
		for _, s := range slices.Clone(p.shares) {
			p.Leave(s)
		}
		if p.Used() != 0 || len(p.shares) != 0 {
			t.Errorf("%s: %d shares still hold %d", name, len(p.shares), p.Used())
		}
	}
}

func TestEvictedUserLeavesHeadroom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := new(testPool)
		first, _ := p.take(holding{1, 80})
		other, _ := p.take(holding{2, 1})
		p.Leave(first)
		p.Leave(other)
		again, ok := p.take(holding{1, 70})
		if !ok || p.Acquire(again, 1, testLimit) {
			t.Errorf("the evicted user holds %d, want 70", p.Used())
		}
		time.Sleep(restraintTime)
		if !p.Acquire(again, 10, testLimit) {
			t.Error("the restraint does not end")
		}
	})
}

func TestIdentifyAddress(t *testing.T) {
	identify := func(ip string, port int) User { return IdentifyAddress(&net.TCPAddr{IP: net.ParseIP(ip), Port: port}) }
	for pair, same := range map[[2]string]bool{
		{"192.0.2.1", "::ffff:192.0.2.1"}: true, {"192.0.2.1", "192.0.2.2"}: false,
		{"2001:db8::1", "2001:db8::2"}: true, {"2001:db8::1", "2001:db8:0:1::1"}: false,
	} {
		if got := identify(pair[0], 1) == identify(pair[1], 2); got != same {
			t.Errorf("%v are one user: %t", pair, got)
		}
	}
}
