// Command entered records which code a single request runs. It starts three nodes in this process, sends one
// request of each kind, and writes the coverage counters of each request to a directory. entered.sh builds it
// with coverage and evaluates the counters.
package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime/coverage"
	"strconv"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/resp"
)

const (
	members = 3
	anyPort = "127.0.0.1:0"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 {
		log.Fatal("usage: entered FOLDER")
	}
	if err := run(os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

func run(out string) error {
	dir, err := os.MkdirTemp("", "starling-entered-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir) //nolint:errcheck // a temporary folder
	nodes, err := startNodes(dir)
	defer func() {
		for _, n := range nodes {
			_ = n.Close()
		}
	}()
	if err != nil {
		return err
	}
	c, err := connectClients(nodes[0])
	if err != nil {
		return err
	}
	defer c.redis.Close() //nolint:errcheck // the process is about to exit
	return c.measureAll(out)
}

// startNodes starts the nodes and waits until all are ready.
func startNodes(dir string) ([]*node.Node, error) {
	var nodes []*node.Node
	var seeds []string
	for i := range members {
		gossip, err := freeAddress()
		if err != nil {
			return nodes, err
		}
		n, err := node.Start(context.Background(), node.Config{
			Name: "n" + strconv.Itoa(i+1), Dir: filepath.Join(dir, strconv.Itoa(i)),
			Listen: anyPort, Admin: anyPort, Peer: anyPort, Gossip: gossip,
			Seeds: seeds, Secrets: secret.Set{bytes.Repeat([]byte{7}, 32)},
			Bootstrap: i == 0, Expect: members, Partitions: 64, MinFree: 1 << 20,
			Redis:   resp.Settings{Listen: anyPort},
			Repairs: node.RepairOptions{Exchange: time.Hour, Scrub: 1000 * time.Hour, ReapEvery: time.Hour},
		}, zap.NewNop())
		if err != nil {
			return nodes, err
		}
		nodes, seeds = append(nodes, n), append(seeds, gossip)
	}
	for _, n := range nodes {
		c, until := clients{url: n.ClientURL()}, time.Now().Add(time.Minute)
		for err := c.sendHTTP(http.MethodGet, "/readyz", ""); err != nil; err = c.sendHTTP(http.MethodGet, "/readyz", "") {
			if time.Now().After(until) {
				return nodes, err
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
	return nodes, nil
}

// freeAddress returns an unused local address for a node's gossip port. It is chosen in advance, because the
// other nodes must know it before the node starts.
func freeAddress() (string, error) {
	l, err := net.Listen("tcp", anyPort) //nolint:noctx // returns at once
	if err != nil {
		return "", err
	}
	return l.Addr().String(), l.Close()
}

// clients holds the HTTP and Redis clients of one node.
type clients struct {
	url   string
	redis net.Conn
	in    *bufio.Reader
}

func connectClients(n *node.Node) (*clients, error) {
	conn, err := net.Dial("tcp", n.RedisAddress()) //nolint:noctx // on this machine
	if err != nil {
		return nil, err
	}
	return &clients{url: n.ClientURL(), redis: conn, in: bufio.NewReader(conn)}, nil
}

// sendHTTP sends one request, and returns an error for a status of 400 or above.
func (c *clients) sendHTTP(method, path, body string) error {
	req, err := http.NewRequestWithContext(context.Background(), method, c.url+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close() //nolint:errcheck // only read from
	reply, err := io.ReadAll(res.Body)
	if err == nil && res.StatusCode >= http.StatusBadRequest {
		err = fmt.Errorf("%s %s: %s: %s", method, path, res.Status, reply)
	}
	return err
}

// sendCommand sends one Redis command whose reply is a single line.
func (c *clients) sendCommand(line string) error {
	if _, err := io.WriteString(c.redis, line+"\r\n"); err != nil {
		return err
	}
	reply, err := c.in.ReadString('\n')
	if err == nil && reply[0] == '-' {
		err = fmt.Errorf("%s: %s", line, reply)
	}
	return err
}

func (c *clients) measureAll(out string) error {
	add := `{"add":["milk"]}`
	for range 20 { // warm up: open connections, create buckets and store the cluster's first collection item
		for _, err := range []error{
			c.sendHTTP(http.MethodPut, "/kv/carts/warm", "milk"), c.sendHTTP(http.MethodGet, "/kv/carts/warm", ""),
			c.sendHTTP(http.MethodPost, "/set/carts/warm", add), c.sendCommand("SADD warm a"), c.sendCommand("SET warms a"),
		} {
			if err != nil {
				return err
			}
		}
	}
	time.Sleep(3 * time.Second) // let the nodes' background work finish
	for i := range 5 {
		err := recordCoverage(filepath.Join(out, "idle"+strconv.Itoa(i)), func() error { time.Sleep(20 * time.Millisecond); return nil })
		if err != nil {
			return err
		}
	}
	for _, r := range []struct {
		name string
		send func() error
	}{
		{"put", func() error { return c.sendHTTP(http.MethodPut, "/kv/carts/ann", "milk") }},
		{"get", func() error { return c.sendHTTP(http.MethodGet, "/kv/carts/ann", "") }},
		{"sadd-http", func() error { return c.sendHTTP(http.MethodPost, "/set/carts/ann", add) }},
		{"sadd-redis", func() error { return c.sendCommand("SADD ann milk") }},
		{"set-redis", func() error { return c.sendCommand("SET bob milk") }},
		{"setnx-redis", func() error { return c.sendCommand("SET lock x NX") }},
	} {
		if err := recordCoverage(filepath.Join(out, r.name), r.send); err != nil {
			return err
		}
	}
	return nil
}

// recordCoverage writes to dir the coverage counters of the code that runs during send and shortly
// afterwards.
func recordCoverage(dir string, send func() error) error {
	if err := os.MkdirAll(dir, 0o750); err != nil { //nolint:gosec // the user chooses the directory
		return err
	}
	if err := coverage.WriteMetaDir(dir); err != nil {
		return err
	}
	if err := coverage.ClearCounters(); err != nil {
		return err
	}
	if err := send(); err != nil {
		return err
	}
	time.Sleep(30 * time.Millisecond) // the write to the last replica may still be in flight
	if err := coverage.WriteCountersDir(dir); err != nil {
		return err
	}
	time.Sleep(200 * time.Millisecond)
	return nil
}
