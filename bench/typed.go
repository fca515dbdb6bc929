package bench

import (
	"context"
	"fmt"

	"github.com/valyala/fasthttp"
)

// Typed is like [HTTP], but turns each key of the load into a request for a counter, set, hash or sorted set.
type Typed struct {
	HTTP

	// Request returns the request to send for a key. It is a GET if the body is empty, and a POST otherwise.
	Request func(key []byte) (path, body string)
}

// Dial opens connection i. It is a [Dial] function.
func (t *Typed) Dial(ctx context.Context, i int) (Conn, error) {
	conn, err := t.open(ctx, i)
	if err != nil {
		return nil, err
	}
	return &typedConn{conn, t.Request}, nil
}

type typedConn struct {
	*httpConn

	request func(key []byte) (path, body string)
}

func (c *typedConn) Get(key []byte) (Answer, error) { return c.ask(key) }

func (c *typedConn) Put(key, _, _ []byte) (Answer, error) { return c.ask(key) }

func (c *typedConn) ask(key []byte) (Answer, error) {
	method := fasthttp.MethodPost
	path, body := c.request(key)
	if body == "" {
		method = fasthttp.MethodGet
	}
	c.out = fmt.Appendf(c.out[:0], "%s %s HTTP/1.1\r\nHost: %s\r\n", method, path, c.conn.RemoteAddr())
	c.out = fmt.Appendf(c.out, "Content-Length: %d\r\n\r\n%s", len(body), body)
	status, err := c.exchange()
	if err == nil && status != fasthttp.StatusOK {
		err = c.refused(status)
	}
	return Answer{Found: true, Siblings: 1}, err
}
