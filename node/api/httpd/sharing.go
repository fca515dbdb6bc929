package httpd

import (
	"context"

	"github.com/starling-kv/starling/internal/base/fairshare"
)

// joinPools makes the connection count toward its user, which is its address until a request has been authorized.
func (c *conn) joinPools() {
	c.setUser(c.address)
	c.server.memory.Join(c.memory, func() { c.evict(limitBytes) })
	c.server.ports[c.port].Places.Join(&c.place, func() { c.evict(limitConnections) })
}

func (c *conn) leavePools() {
	c.server.memory.Leave(c.memory)
	c.server.ports[c.port].Places.Leave(&c.place)
}

func (c *conn) setUser(u fairshare.User) {
	if u != c.place.User() {
		c.place.SetUser(u)
		c.memory.SetUser(u)
	}
}

// evict closes the connection, because a smaller user needs what it holds.
func (c *conn) evict(limit string) {
	c.server.metrics.evicted.WithLabelValues(limit).Inc()
	c.Abort()
	c.isEvicted.Store(true)
	if cancel := c.cancelWatch.Load(); cancel != nil {
		(*cancel)()
	}
}

// admitConnection attributes the connection to the user of an authorized request, which can change behind a proxy. The first such
// request must also get a place under the port's limit.
func (x *Exchange) admitConnection() error {
	c, user := x.conn, x.conn.visitor.User(x.conn.address)
	var err error
	if c.mux != nil {
		c.place.SetUser(user)
		err = c.mux.admitUser(user)
		c.authorized = err == nil
	} else {
		err = c.admitUser(user)
	}
	x.requestHead.closeAfter = x.requestHead.closeAfter || err != nil
	return err
}

func (c *conn) admitUser(user fairshare.User) error {
	if c.setUser(user); c.authorized {
		return nil
	}
	port := &c.server.ports[c.port]
	limit, name := port.MaxConns, limitConnections
	if c.port == DataPort && c.server.limits.usesLastFiles(c.raw) {
		limit, name = min(limit, port.Places.Used()), limitFiles
	}
	if !port.Places.Acquire(&c.place, 1, limit) {
		c.server.metrics.countRefusal(name)
		return errTooManyConnections
	}
	c.authorized = true
	c.preauth.MarkAuthenticated()
	return nil
}

var errTooManyConnections = Overloaded("too many connections: try again later")

// User returns the user toward which the request counts.
func (x *Exchange) User() fairshare.User { return x.conn.place.User() }

// WithEviction returns a context that also ends if the connection is evicted. A watch needs it, because it may not use its socket
// for minutes.
func (x *Exchange) WithEviction(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	if x.conn.cancelWatch.Store(&cancel); x.conn.isEvicted.Load() {
		cancel()
	}
	return ctx, cancel
}
