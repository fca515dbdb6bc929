package bench

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"time"
)

// Redis configures connections that use the Redis protocol.
type Redis struct {
	Endpoints []string // host:port; connections are assigned round-robin
	Database  int
	Timeout   time.Duration // timeout of one request
	// Read and Write add the commands of one request to a pipeline. The request fails if any command fails,
	// and otherwise returns the last reply. Commands that reply with an array are not supported.
	Read  func(p *Pipeline, key []byte)
	Write func(p *Pipeline, key, value []byte)
}

// Pipeline holds Redis commands that are sent together.
type Pipeline struct {
	encoded  []byte
	commands int
}

// Add appends a command to the pipeline.
func (p *Pipeline) Add(name string, args ...[]byte) {
	p.commands++
	p.addLength('*', 1+len(args))
	p.addString([]byte(name))
	for _, arg := range args {
		p.addString(arg)
	}
}

func (p *Pipeline) addLength(kind byte, n int) {
	p.encoded = append(strconv.AppendInt(append(p.encoded, kind), int64(n), 10), "\r\n"...)
}

func (p *Pipeline) addString(s []byte) {
	p.addLength('$', len(s))
	p.encoded = append(append(p.encoded, s...), "\r\n"...)
}

// Dial opens the i-th connection of a benchmark run. It is a [Dial] function.
func (r *Redis) Dial(ctx context.Context, i int) (Conn, error) {
	nc, err := (&net.Dialer{Timeout: r.Timeout}).DialContext(ctx, "tcp", r.Endpoints[i%len(r.Endpoints)])
	if err != nil {
		return nil, err
	}
	c := &redisConn{Redis: r, socket: newSocket(nc, r.Timeout)}
	if r.Database != 0 {
		c.pipeline.Add("SELECT", []byte(strconv.Itoa(r.Database)))
		if _, err := c.roundTrip(); err != nil {
			return nil, errors.Join(fmt.Errorf("select database %d: %w", r.Database, err), c.Close())
		}
	}
	return c, nil
}

type redisConn struct {
	*Redis
	socket

	pipeline Pipeline
	value    []byte // buffer for the last bulk string
}

func (c *redisConn) Get(key []byte) (Reply, error) {
	c.Read(&c.pipeline, key)
	return c.roundTrip()
}

func (c *redisConn) Put(key, value, _ []byte) (Reply, error) {
	c.Write(&c.pipeline, key, value)
	return c.roundTrip()
}

// roundTrip sends and empties the pipeline, and returns the last reply. It keeps reading after an error
// reply, so that the next request does not receive the remaining replies.
func (c *redisConn) roundTrip() (last Reply, err error) {
	pending := c.pipeline.commands
	c.out, c.pipeline = c.pipeline.encoded, Pipeline{encoded: c.pipeline.encoded[:0]}
	if err := c.send(); err != nil {
		return Reply{}, err
	}
	var refused error
	for range pending {
		if last, err = c.readReply(); err != nil && !isStatus(err) {
			return Reply{}, err
		}
		if refused == nil {
			refused = err
		}
	}
	return last, refused
}

var errRedisReply = errors.New("malformed or unsupported Redis reply")

// readReply reads a simple string, an error, an integer or a bulk string.
func (c *redisConn) readReply() (Reply, error) {
	line, err := c.in.ReadSlice('\n')
	if err != nil {
		return Reply{}, err
	}
	text := bytes.TrimSuffix(line[1:], []byte("\r\n"))
	switch line[0] {
	case '+', ':':
		return Reply{Found: true, Value: text}, nil
	case '-':
		code, _, _ := bytes.Cut(text, []byte(" "))
		return Reply{}, &StatusError{Status: string(code)}
	case '$':
		if n, err := strconv.Atoi(string(text)); err == nil && n <= maxResponse {
			return c.readBulk(n)
		}
	}
	return Reply{}, fmt.Errorf("%w: %q", errRedisReply, line)
}

// readBulk reads a bulk string of n bytes. A negative length stands for a missing value.
func (c *redisConn) readBulk(n int) (Reply, error) {
	if n < 0 {
		return Reply{}, nil
	}
	if cap(c.value) < n+2 {
		c.value = make([]byte, n+2)
	}
	_, err := io.ReadFull(c.in, c.value[:n+2])
	return Reply{Found: true, Value: c.value[:n]}, err
}
