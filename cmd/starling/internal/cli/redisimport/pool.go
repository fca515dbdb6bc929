package redisimport

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"time"

	"github.com/gomodule/redigo/redis"
)

const (
	dialTimeout = 5 * time.Second // includes the TLS handshake
	// replyTimeout exceeds the minute that a node allows for its largest commands.
	replyTimeout = 90 * time.Second
	// trustedIdleTime is below one second, the shortest time after which Redis can disconnect an idle client.
	trustedIdleTime = 900 * time.Millisecond
)

// pool holds the connections to one database. It never repeats a command, because only the importer knows whether
// that is safe.
type pool struct {
	connections *redis.Pool
	address     Address
	open        context.Context // ends when the pool is closed
	cancel      context.CancelFunc

	// noCluster makes a Starling node in cluster mode list all keys. It must be set before the first connection opens.
	noCluster bool
}

func newPool(a Address, size int) *pool {
	p := &pool{address: a}
	p.open, p.cancel = context.WithCancel(context.Background())
	p.connections = &redis.Pool{DialContext: p.dial, MaxIdle: size, MaxActive: size, Wait: true, TestOnBorrow: pingIfIdle}
	return p
}

// pingIfIdle detects a connection that the server has closed, which would otherwise use up one of a batch's attempts.
func pingIfIdle(conn redis.Conn, lastUsed time.Time) (err error) {
	if time.Since(lastUsed) > trustedIdleTime {
		_, err = redis.DoWithTimeout(conn, dialTimeout, "PING")
	}
	return err
}

// close closes all connections, which interrupts the commands that wait for a reply. It may be called repeatedly.
func (p *pool) close() {
	p.cancel()
	_ = p.connections.Close() // always nil
}

// runPipeline sends the commands of the requests, and returns their replies. An error reply is a [redis.Error].
func (p *pool) runPipeline(ctx context.Context, requests []request) ([]any, error) {
	conn, err := p.connections.GetContext(ctx)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }() // the pool discards a connection that has failed
	for _, r := range requests {
		if err := conn.Send(asText(r.args[0]), r.args[1:]...); err != nil {
			return nil, err
		}
	}
	return redis.Values(conn.Do("")) // the empty command reads all pending replies
}

// dial opens a connection, authenticates it and selects the database.
func (p *pool) dial(ctx context.Context) (redis.Conn, error) {
	dialer := &net.Dialer{Timeout: dialTimeout}
	dial := dialer.DialContext
	if p.address.TLS != nil { // redigo's own TLS handshake cannot be canceled
		dial = (&tls.Dialer{NetDialer: dialer, Config: p.address.TLS}).DialContext
	}
	socket, err := dial(ctx, "tcp", net.JoinHostPort(p.address.Host, p.address.Port))
	if err != nil {
		return nil, err
	}
	detach := context.AfterFunc(p.open, func() { _ = socket.Close() }) //nolint:contextcheck // the socket outlives this call
	conn := redis.NewConn(pooledSocket{socket, detach}, replyTimeout, replyTimeout)
	err = authenticate(conn, p.address.User, p.address.Password)
	if err == nil && p.noCluster {
		_, err = conn.Do("CLIENT", "NO-CLUSTER", "ON")
	}
	if err == nil && p.address.Database != 0 {
		_, err = conn.Do("SELECT", p.address.Database)
	}
	if err != nil {
		_ = conn.Close()
		return nil, err
	}
	return conn, nil
}

// authenticate tries HELLO first, because unlike AUTH it accepts a password that the server does not need. Servers
// before Redis 6 and some proxies know only AUTH.
func authenticate(conn redis.Conn, user, password string) error {
	if password == "" {
		return nil
	}
	_, err := conn.Do("HELLO", 2, "AUTH", cmp.Or(user, "default"), password)
	if _, refused := errors.AsType[redis.Error](err); !refused {
		return err
	}
	if user == "" {
		_, err = conn.Do("AUTH", password)
	} else {
		_, err = conn.Do("AUTH", user, password)
	}
	return err
}

// pooledSocket is a connection that closes with its pool even while it is in use. Redigo closes only idle ones.
type pooledSocket struct {
	net.Conn

	detach func() bool
}

func (s pooledSocket) Close() error {
	s.detach()
	return s.Conn.Close()
}
