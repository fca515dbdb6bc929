package peers

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/bench"
)

// Redis returns a Redis primary with two replicas. A write is SET followed by WAIT 1, so it is acknowledged
// once one replica has it in memory. Reads go to the primary. fsync is the appendfsync setting: "everysec" or
// "always".
func Redis(ctx context.Context, at Location, fsync string) bench.System {
	program, version, missing := findProgram(ctx, "redis-server", "--version", "Redis", "redis-server")
	name := "redis"
	setting := "primary and 2 replicas, SET then WAIT 1, append-only file synced every second; a failover can lose writes"
	if fsync == "always" {
		name = "redis always"
		setting = "primary and 2 replicas, SET then WAIT 1, append-only file synced before the primary replies"
	}
	return bench.System{
		Name: name, Version: version, Setting: setting, Missing: missing,
		Variants: []bench.Variant{{Name: name, Sync: fsync == "always"}},
		Start: func(ctx context.Context, store string) (bench.Instance, error) {
			at := at.forStore(store)
			c, err := startCluster(nodes, func(i int) (*process, error) { return startRedis(ctx, program, at, i, fsync) })
			if err != nil {
				return nil, err
			}
			c.dial = func(ctx context.Context, _ int) (bench.Conn, error) { return dialRedis(ctx, at.address(0)) }
			return c.awaitReady(ctx, func(ctx context.Context) error { return redisReady(ctx, at.address(0)) })
		},
	}
}

func startRedis(ctx context.Context, program string, at Location, i int, fsync string) (*process, error) {
	name := fmt.Sprintf("r%d", i+1)
	args := []string{
		"--bind", "127.0.0.1", "--port", strconv.Itoa(at.Port + i), "--save", "", "--appendonly", "yes",
		"--appendfsync", fsync, "--appenddirname", name, "--dbfilename", name + ".rdb", "--repl-diskless-sync-delay", "0",
	}
	if i > 0 {
		args = append(args, "--replicaof", "127.0.0.1", strconv.Itoa(at.Port))
	}
	return startProcess(ctx, at.Dir, name, program, args...)
}

// redisReady returns nil if both replicas are online.
func redisReady(ctx context.Context, addr string) error {
	conn, err := dialRedis(ctx, addr)
	if err != nil {
		return err
	}
	defer conn.Close() //nolint:errcheck // used only for this check
	c, _ := conn.(*redisConn)
	info, _, err := c.roundTrip(appendCommand(nil, "INFO", []byte("replication")))
	if err != nil {
		return err
	}
	if n := bytes.Count(info, []byte("state=online")); n < nodes-1 {
		return fmt.Errorf("only %d replicas are online", n)
	}
	return nil
}

// redisConn is a minimal Redis client.
type redisConn struct {
	conn     net.Conn
	in       *bufio.Reader
	out      []byte
	deadline time.Time
	buf      []byte
}

func dialRedis(ctx context.Context, addr string) (bench.Conn, error) {
	conn, err := (&net.Dialer{Timeout: callTimeout}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	return &redisConn{conn: conn, in: bufio.NewReaderSize(conn, 16<<10)}, nil
}

func (c *redisConn) Close() error { return c.conn.Close() }

func (c *redisConn) Get(key []byte) (bench.Reply, error) {
	c.out = appendCommand(c.out[:0], "GET", key)
	_, found, err := c.roundTrip(c.out)
	return bench.Reply{Found: found}, err
}

func (c *redisConn) Put(key, value, _ []byte) (bench.Reply, error) {
	c.out = appendCommand(c.out[:0], "SET", key, value)
	c.out = appendCommand(c.out, "WAIT", []byte("1"), []byte("5000"))
	if _, _, err := c.roundTrip(c.out); err != nil {
		return bench.Reply{}, err
	}
	acked, _, err := c.readReply()
	if err == nil && string(acked) == "0" {
		return bench.Reply{}, &bench.StatusError{Status: "no replica has it"}
	}
	return bench.Reply{Found: true}, err
}

// roundTrip sends one or more commands and returns the first reply.
func (c *redisConn) roundTrip(requests []byte) (reply []byte, found bool, err error) {
	if c.deadline, err = extendDeadline(c.conn, c.deadline); err != nil {
		return nil, false, err
	}
	if _, err := c.conn.Write(requests); err != nil {
		return nil, false, err
	}
	return c.readReply()
}

// extendDeadline moves a connection's deadline forward only occasionally, so that a call gets between one and
// two times callTimeout.
func extendDeadline(conn net.Conn, deadline time.Time) (time.Time, error) {
	now := time.Now()
	if deadline.Sub(now) > callTimeout {
		return deadline, nil
	}
	deadline = now.Add(2 * callTimeout)
	return deadline, conn.SetDeadline(deadline)
}

// maxReply is the largest accepted reply, in bytes.
const maxReply = 64 << 20

var errReply = errors.New("malformed reply")

// readReply reads a simple string, an error, an integer or a bulk string.
func (c *redisConn) readReply() (reply []byte, found bool, err error) {
	line, err := c.in.ReadSlice('\n')
	if err != nil || len(line) < 3 {
		return nil, false, errors.Join(err, errReply)
	}
	text := line[1 : len(line)-2]
	switch line[0] {
	case '+', ':':
		return text, true, nil
	case '-':
		word, _, _ := strings.Cut(string(text), " ")
		return nil, false, &bench.StatusError{Status: word}
	case '$':
		n, err := strconv.Atoi(string(text))
		switch {
		case err != nil || n > maxReply:
			return nil, false, errors.Join(err, errReply)
		case n < 0:
			return nil, false, nil
		}
		if cap(c.buf) < n+2 {
			c.buf = make([]byte, n+2)
		}
		_, err = io.ReadFull(c.in, c.buf[:n+2])
		return c.buf[:n], true, err
	}
	return nil, false, fmt.Errorf("%w: %q", errReply, line)
}

func appendCommand(dst []byte, name string, args ...[]byte) []byte {
	dst = append(strconv.AppendInt(append(dst, '*'), int64(1+len(args)), 10), "\r\n"...)
	dst = appendBulk(dst, []byte(name))
	for _, a := range args {
		dst = appendBulk(dst, a)
	}
	return dst
}

func appendBulk(dst, b []byte) []byte {
	dst = append(strconv.AppendInt(append(dst, '$'), int64(len(b)), 10), "\r\n"...)
	return append(append(dst, b...), "\r\n"...)
}
