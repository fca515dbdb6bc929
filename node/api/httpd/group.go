package httpd

import (
	"slices"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

// maxGroupSize limits the reads that share one slot under the concurrency limit, as the commands of a Redis pipeline do.
const maxGroupSize = 64

// A GroupHandler serves the GET and HEAD requests of one user that have arrived together on a shared connection. They have been authorized
// and admitted. It must call [Group.End] or [Group.ServeAlone] once for each.
type GroupHandler func(g *Group)

// A Group is the argument of a [GroupHandler]. It is not safe for concurrent use.
type Group struct {
	mux   *multiplexer
	calls []*call // an element is nil once its call has left the group
	left  int     // the number of calls that have not
}

// Len returns the number of requests with which the group has begun.
func (g *Group) Len() int { return len(g.calls) }

// Exchange returns a request that is still in the group.
func (g *Group) Exchange(i int) *Exchange { return g.calls[i].x }

// Recorder returns the recorder of a request that is still in the group.
func (g *Group) Recorder(i int) *trace.Recorder { return g.calls[i].x.recording.recorder }

// End sets the response of a request with h, which must not block.
func (g *Group) End(i int, h Handler) {
	c := g.takeCall(i)
	c.end(c.x.runStep(h))
}

// ServeAlone serves a request with h on another goroutine. The request loses its admission.
func (g *Group) ServeAlone(i int, h Handler) {
	c := g.takeCall(i)
	g.mux.spawn(func() { c.runAlone(h) })
}

// Flush must be called before the handler waits, so that the requests that have ended do not wait with it.
func (g *Group) Flush() {
	if g.left > 0 {
		g.mux.flushLater()
	}
}

func (g *Group) takeCall(i int) *call {
	c := g.calls[i]
	g.calls[i], g.left = nil, g.left-1
	return c
}

// serveGroup serves reads that have arrived together.
func (m *multiplexer) serveGroup(calls []*call) {
	arrived := len(calls)
	calls = slices.DeleteFunc(calls, func(c *call) bool { return !c.begin() })
	if len(calls) < arrived {
		m.flushLater()
	}
	m.serveBegun(calls)
}

// serveBegun serves the calls that have the route and the user of the first as a group. The others get another worker, so that no
// user waits for another's admission.
func (m *multiplexer) serveBegun(calls []*call) {
	if len(calls) == 0 {
		return
	}
	first := calls[0].x
	route, user := first.route, first.User()
	var others []*call
	calls = slices.DeleteFunc(calls, func(c *call) bool {
		isOther := c.x != first && (route.groupHandler == nil || c.x.route != route || c.x.User() != user)
		if isOther {
			others = append(others, c)
		}
		return isOther
	})
	if others != nil {
		m.spawn(func() { m.serveBegun(others) })
	}
	if route.groupHandler == nil {
		calls[0].runAlone(runHandler)
		return
	}
	g := &Group{mux: m, calls: calls, left: len(calls)}
	err := g.admitAndRun(route.groupHandler)
	for i, c := range g.calls {
		if c != nil {
			g.takeCall(i).end(err)
		}
	}
	m.flush()
}

// admitAndRun runs h once the group has a slot under the concurrency limit. It returns the error for the calls that h has not served.
func (g *Group) admitAndRun(h GroupHandler) (err error) {
	s, user := g.mux.conn.server, g.calls[0].x.User()
	if _, err := s.enterWithin(user, g.Recorder(0), maxWait, 0); err != nil {
		return err
	}
	defer s.Leave(user)
	defer recoverAsError(&err)
	h(g)
	return nil
}
