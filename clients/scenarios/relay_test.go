//go:build clients

package scenarios

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
)

const greeting = "STARLING-MULTIPLEX/1\r\n\r\n"

// relayCounts is what has passed through a relay. Requests are listed as "METHOD TARGET".
type relayCounts struct {
	greetings, accepted int // the greetings from the client, and those from the node
	shared, ordinary    []string
	responses, declined int // frames for calls; the second counts the empty ones among them
	goodbyes            int // frames with the number 0
	open                int // shared connections that the node has accepted, and that have not ended
}

// A relay forwards bytes unchanged, so that clients can share connections through it, and counts the requests on keys.
type relay struct {
	address string

	mu     sync.Mutex
	counts relayCounts
}

// startRelay forwards connections to target until the test ends.
func startRelay(t *testing.T, target string) *relay {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r := &relay{address: listener.Addr().String()}
	var running sync.WaitGroup
	t.Cleanup(func() { _ = listener.Close(); running.Wait() })
	running.Go(func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			running.Go(func() { r.forward(t.Context(), client, target) })
		}
	})
	return r
}

func (r *relay) update(change func(*relayCounts)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change(&r.counts)
}

func (r *relay) count() (c relayCounts) {
	r.update(func(now *relayCounts) { c = *now })
	return c
}

// hasCarried reports whether a request on a shared connection has contained the text.
func (r *relay) hasCarried(text string) bool {
	return slices.ContainsFunc(r.count().shared, func(request string) bool { return strings.Contains(request, text) })
}

func (r *relay) forward(ctx context.Context, client net.Conn, target string) {
	defer func() { _ = client.Close() }()
	node, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	ctx, end := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { _, _ = node.Close(), client.Close() })
	var directions sync.WaitGroup
	pass := func(from, to net.Conn, observe func(*bufio.Reader)) {
		defer end()
		in := bufio.NewReader(io.TeeReader(from, to))
		observe(in)
		_, _ = io.Copy(io.Discard, in)
	}
	directions.Go(func() { pass(client, node, r.observeRequests) })
	directions.Go(func() { pass(node, client, r.observeResponses) })
	directions.Wait()
}

// skipGreeting reports whether the stream continues with the greeting, and then consumes that.
func skipGreeting(in *bufio.Reader) bool {
	if next, _ := in.Peek(len(greeting)); string(next) != greeting {
		return false
	}
	_, err := in.Discard(len(greeting))
	return err == nil
}

func readFrame(in io.Reader) (number uint32, message []byte, ok bool) {
	var head struct{ Length, Number uint32 }
	if binary.Read(in, binary.BigEndian, &head) != nil {
		return 0, nil, false
	}
	message, err := io.ReadAll(io.LimitReader(in, int64(head.Length)))
	return head.Number, message, err == nil && len(message) == int(head.Length)
}

func (r *relay) observeRequests(in *bufio.Reader) {
	for !skipGreeting(in) {
		request, err := http.ReadRequest(in)
		if err != nil {
			return
		}
		if strings.HasPrefix(request.RequestURI, "/v1/kv/") || strings.HasPrefix(request.RequestURI, "/v1/counter/") {
			r.update(func(c *relayCounts) { c.ordinary = append(c.ordinary, request.Method+" "+request.RequestURI) })
		}
		_, _ = io.Copy(io.Discard, request.Body)
	}
	r.update(func(c *relayCounts) { c.greetings++ })
	for _, message, ok := readFrame(in); ok; _, message, ok = readFrame(in) {
		line, _, _ := bytes.Cut(message, []byte(" HTTP/1.1\r\n"))
		r.update(func(c *relayCounts) { c.shared = append(c.shared, string(line)) })
	}
}

// observeResponses sees only the shared connections that begin with the greeting, as all do without discovery.
func (r *relay) observeResponses(in *bufio.Reader) {
	if !skipGreeting(in) {
		return
	}
	r.update(func(c *relayCounts) { c.accepted++; c.open++ })
	defer r.update(func(c *relayCounts) { c.open-- })
	for number, message, ok := readFrame(in); ok; number, message, ok = readFrame(in) {
		r.update(func(c *relayCounts) {
			if number == 0 {
				c.goodbyes++
			} else if c.responses++; len(message) == 0 {
				c.declined++
			}
		})
	}
}
