package client

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// frameNode is the node's end of a shared connection. The test decides when and how it responds.
type frameNode struct {
	conn     net.Conn
	requests chan framedRequest // closed when the client closes the connection
}

type framedRequest struct {
	*http.Request

	number uint32
	body   string
}

// readRequests reads the frames that follow the greeting, and parses them with net/http.
func (n *frameNode) readRequests(t *testing.T) {
	t.Helper()
	defer close(n.requests)
	for head := make([]byte, frameHeadBytes); ; {
		if _, err := io.ReadFull(n.conn, head); err != nil {
			return
		}
		message := make([]byte, binary.BigEndian.Uint32(head))
		if _, err := io.ReadFull(n.conn, message); err != nil {
			return
		}
		in := bufio.NewReader(bytes.NewReader(message))
		r, err := http.ReadRequest(in)
		if err != nil {
			t.Errorf("%q: %v", message, err)
			return
		}
		body, err := io.ReadAll(r.Body)
		if _, end := in.ReadByte(); err != nil || end == nil {
			t.Errorf("%q is not exactly one request", message)
		}
		n.requests <- framedRequest{r, binary.BigEndian.Uint32(head[4:]), string(body)}
	}
}

func (n *frameNode) send(number uint32, message string) {
	frame := binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, uint32(len(message))), number)
	_, _ = n.conn.Write(append(frame, message...))
}

// echo responds to a read with the request's path as the value.
func (n *frameNode) echo(r framedRequest) {
	n.send(r.number, fmt.Sprintf("HTTP/1.1 200 OK\r\nX-Starling-Context: c\r\nContent-Length: %d\r\n\r\n%s", len(r.URL.Path), r.URL.Path))
}

// isClosed reports whether the client has closed the connection, and has sent no further request.
func (n *frameNode) isClosed() bool {
	synctest.Wait()
	select {
	case _, isOpen := <-n.requests:
		return !isOpen
	default:
		return false
	}
}

// shareConnection gives the client's first endpoint a shared connection, and keeps all endpoints from opening others. It must run in a
// synctest bubble.
func shareConnection(t *testing.T, c *Client) *frameNode {
	t.Helper()
	near, far := net.Pipe()
	n := &frameNode{conn: far, requests: make(chan framedRequest, 2*maxOpenCalls)}
	go func() {
		var received bytes.Buffer
		_, _ = io.CopyN(&received, far, int64(len(greeting)))
		_, _ = received.WriteTo(far)
		n.readRequests(t)
	}()
	c.hasOwnTransport = true
	go c.pool.given[0].sharing.serve(c.prober.closing, near)
	synctest.Wait()
	for _, e := range c.pool.given {
		e.sharing.isOpening = true
	}
	return n
}

// newSharingClient returns a client with one endpoint, whose ordinary requests go to a grayCluster.
func newSharingClient(t *testing.T, cfg Config) (*Client, *frameNode, *grayCluster) {
	t.Helper()
	g := &grayCluster{react: respondIn(0)}
	cfg.Transport = g
	c := newTestClient(t, cfg, "http://a")
	return c, shareConnection(t, c), g
}

// startGet reads a key in the background. The result is an error unless the value is the one from [frameNode.echo].
func startGet(ctx context.Context, c *Client, name string) <-chan error {
	return startCall(ctx, c, func(ctx context.Context, c *Client) error {
		v, err := c.GetOne(ctx, Key{Bucket: "b", Name: name}, Read{})
		if err == nil && string(v.Data) != "/v1/kv/b/"+name {
			return fmt.Errorf("%s has the value %q", name, v.Data)
		}
		return err
	})
}

func startCall(ctx context.Context, c *Client, call func(context.Context, *Client) error) <-chan error {
	done := make(chan error, 1)
	go func() { done <- call(ctx, c) }()
	return done
}

func mustSucceed(t *testing.T, done <-chan error) {
	t.Helper()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
}

// expectOrdinary makes a call, and fails unless it takes one ordinary request.
func expectOrdinary(t *testing.T, c *Client, g *grayCluster, call func(context.Context, *Client) error) {
	t.Helper()
	g.change(nil)
	if err := call(t.Context(), c); err != nil || countSent(g.change(nil), "a", "/v1/kv") != 1 {
		t.Fatalf("the call has not used an ordinary connection: %v", err)
	}
}

func TestResponsesReachTheirCallersInAnyOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, n, _ := newSharingClient(t, Config{})
		calls, requests := make([]<-chan error, 100), make([]framedRequest, 100)
		for i := range calls {
			calls[i] = startGet(t.Context(), c, strconv.Itoa(i))
		}
		for i := range requests {
			requests[i] = <-n.requests
		}
		for _, r := range slices.Backward(requests) {
			n.echo(r)
		}
		for _, done := range calls {
			mustSucceed(t, done)
		}
	})
}

func TestSharedCallCarriesAllFields(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, n, _ := newSharingClient(t, Config{Token: "st_1", AllowTokenOverHTTP: true})
		session := c.Session("s1")
		var written Written
		done := startCall(t.Context(), c, func(ctx context.Context, _ *Client) (err error) {
			v := Value{Data: []byte("a\r\n\r\nb"), ContentType: "text/plain", Meta: map[string]string{"author": "żółw"}}
			written, err = session.Put(ctx, Key{Bucket: "b", Name: "a b?"}, v, Write{TTL: time.Hour, Overwrite: true})
			return err
		})
		r := <-n.requests
		n.send(r.number, "HTTP/1.1 204 No Content\r\nEtag: \"e\"\r\nx-starling-session: s2\r\nX-Starling-Siblings: 2\r\n\r\n")
		mustSucceed(t, done)
		h := r.Header
		got := []string{
			r.Method, r.Host, r.RequestURI, r.body, session.Token(), written.ETag, strconv.Itoa(written.Siblings),
			h.Get("Authorization"), h.Get("Content-Type"), h.Get(headerMeta + "Author"), h.Get(headerSession), h.Get(headerAttempt),
			h.Get(headerWriteID),
		}
		want := []string{
			"PUT", "a", "/v1/kv/b/a%20b%3F?overwrite=true&ttl=1h0m0s", "a\r\n\r\nb", "s2", `"e"`, "2",
			"Bearer st_1", "text/plain", "żółw", "s1", "1", written.WriteID.String(),
		}
		if !slices.Equal(got, want) {
			t.Errorf("got  %q\nwant %q", got, want)
		}
	})
}

func TestSharedCallWithholdsTokenOverPlainHTTP(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, n, g := newSharingClient(t, Config{Token: "st_1"})
		g.change(func(*http.Request) (time.Duration, step) { return 0, step{status: http.StatusUnauthorized} })
		done := startGet(t.Context(), c, "k")
		r := <-n.requests
		n.send(r.number, "HTTP/1.1 401 Unauthorized\r\n\r\n")
		if err := <-done; r.Header.Get("Authorization") != "" || !strings.Contains(fmt.Sprint(err), "the token was not sent") {
			t.Errorf("the request had %v, and failed with %v", r.Header, err)
		}
	})
}

func TestTokensWithLineBreaksStayOutOfFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _, g := newSharingClient(t, Config{AllowTokenOverHTTP: true})
		expectOrdinary(t, c, g, func(ctx context.Context, c *Client) error { return getKey(c.Session("s\r\nA: b").attachTo(ctx), c) })
		c.SetToken("st_1\n")
		expectOrdinary(t, c, g, getKey)
	})
}

func TestCanceledCallLeavesItsConnectionOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, n, _ := newSharingClient(t, Config{})
		ctx, cancel := context.WithCancel(t.Context())
		canceled, first := startCall(ctx, c, putKey), <-n.requests
		cancel()
		if err := <-canceled; !errors.Is(err, context.Canceled) || OutcomeOf(err) != kv.Unknown {
			t.Errorf("the canceled write returned %v", err)
		}
		done, second := startGet(t.Context(), c, "next"), <-n.requests
		n.echo(first)
		n.echo(second)
		mustSucceed(t, done)
	})
}

func TestUnansweredCallRetiresItsConnection(t *testing.T) {
	for _, patience := range []time.Duration{time.Second, forever} {
		synctest.Test(t, func(t *testing.T) {
			c, n, g := newSharingClient(t, Config{Attempts: 1, DisableSteering: true})
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			began := time.Now()
			lost, _ := startGet(ctx, c, "lost"), <-n.requests
			time.Sleep(5 * time.Second)
			slow, r := startGet(t.Context(), c, "slow"), <-n.requests
			time.Sleep(attemptTimeout(0) - time.Since(began))
			if synctest.Wait(); len(lost) == 0 || !errors.Is(<-lost, context.DeadlineExceeded) {
				t.Fatal("the call has not timed out")
			}
			expectOrdinary(t, c, g, getKey)
			n.echo(r)
			if mustSucceed(t, slow); !n.isClosed() {
				t.Error("the connection is still open")
			}
		})
	}
}

func TestConnectionDrainsBeforeItCloses(t *testing.T) {
	for name, end := range map[string]func(*Client, *frameNode){
		"the node shuts down":  func(_ *Client, n *frameNode) { n.send(0, "") },
		"the client is closed": func(c *Client, _ *frameNode) { c.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, n, g := newSharingClient(t, Config{})
				done, r := startGet(t.Context(), c, "open"), <-n.requests
				if end(c, n); n.isClosed() {
					t.Fatal("the connection has closed during a call")
				}
				expectOrdinary(t, c, g, getKey)
				n.echo(r)
				if mustSucceed(t, done); !n.isClosed() {
					t.Error("the connection is still open")
				}
			})
		})
	}
}

func TestIdleConnectionCloses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, n, _ := newSharingClient(t, Config{})
		for range 3 {
			time.Sleep(maxSharedIdle - time.Second)
			done := startGet(t.Context(), c, "k")
			n.echo(<-n.requests)
			mustSucceed(t, done)
		}
		if time.Sleep(maxSharedIdle); !n.isClosed() {
			t.Error("the connection is still open")
		}
	})
}

func TestBrokenConnectionLeavesOutcomeUnknown(t *testing.T) {
	const applied = "HTTP/1.1 204 No Content\r\n\r\n"
	for name, fail := range map[string]func(n *frameNode, number uint32){
		"closed":         func(n *frameNode, _ uint32) { _ = n.conn.Close() },
		"another number": func(n *frameNode, number uint32) { n.send(number+1, applied) },
		"too long":       func(n *frameNode, number uint32) { n.send(number, applied+strings.Repeat("x", maxMessageBytes)) },
		"no end of head": func(n *frameNode, number uint32) { n.send(number, "HTTP/1.1 204 No Content\r\n") },
		"not HTTP":       func(n *frameNode, number uint32) { n.send(number, "hello\r\n\r\n") },
		"a wrong length": func(n *frameNode, number uint32) {
			n.send(number, "HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\nx")
		},
		"a missing frame": func(n *frameNode, _ uint32) { n.send(0, "") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, n, g := newSharingClient(t, Config{Attempts: 1})
				done := startCall(t.Context(), c, putKey)
				fail(n, (<-n.requests).number)
				if err := <-done; OutcomeOf(err) != kv.Unknown || countSent(g.change(nil), "a", "/v1/kv") != 0 {
					t.Errorf("the write returned %v", err)
				}
			})
		})
	}
}

func TestDeclinedCallContinuesAsTheSameAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, n, g := newSharingClient(t, Config{Attempts: 1})
		done, r := startCall(t.Context(), c, putKey), <-n.requests
		g.change(nil)
		n.send(r.number, "")
		mustSucceed(t, done)
		if h := g.change(nil)[0].header; h.Get(headerWriteID) != r.Header.Get(headerWriteID) || h.Get(headerAttempt) != "1" {
			t.Errorf("the ordinary request had %v after %v", h, r.Header)
		}
	})
}

func TestLargeValuesUseOrdinaryConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, n, g := newSharingClient(t, Config{})
		expectOrdinary(t, c, g, func(ctx context.Context, c *Client) error {
			_, err := c.Put(ctx, key, Value{Data: make([]byte, largeBody+1)}, Write{Blind: true})
			return err
		})
		declined := startCall(t.Context(), c, getKey)
		n.send((<-n.requests).number, "")
		mustSucceed(t, declined)
		for range ordinaryReads {
			expectOrdinary(t, c, g, getKey)
		}
		done := startGet(t.Context(), c, "small")
		n.echo(<-n.requests)
		mustSucceed(t, done)
	})
}

func TestOpenCallsAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, n, g := newSharingClient(t, Config{})
		ctx, cancel := context.WithCancel(t.Context())
		var callers sync.WaitGroup
		for range maxOpenCalls {
			callers.Go(func() { _ = getKey(ctx, c) })
		}
		synctest.Wait()
		cancel()
		callers.Wait()
		if expectOrdinary(t, c, g, getKey); len(n.requests) != maxOpenCalls {
			t.Errorf("the node has received %d calls", len(n.requests))
		}
	})
}

func TestCallsLeaveASilentSharedConnection(t *testing.T) {
	for want, call := range map[time.Duration]func(context.Context, *Client) error{minLateDelay: getKey, minRetryDelay: putKey} {
		synctest.Test(t, func(t *testing.T) {
			c, g := newWarmClient(t, Config{})
			n := shareConnection(t, c)
			if took := timeCall(t, t.Context(), c, call); took != want+time.Millisecond || len(n.requests) != 1 {
				t.Errorf("the call took %v, want %v", took, want)
			}
			if <-n.requests; len(c.pool.failedEndpoints()) > 0 {
				t.Error("the end of the first attempt counts as a failure")
			}
			g.change(pauseA(time.Now().Add(forever)))
			time.Sleep(2 * time.Second)
			timeCall(t, t.Context(), c, call)
			if time.Sleep(2 * time.Second); !n.isClosed() {
				t.Error("the connection has survived a failed probe")
			}
		})
	}
}

func TestLateSuccessOnSharedConnectionIsConfirmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, g := newWarmClient(t, Config{})
		n := shareConnection(t, c)
		g.change(respondIn(forever))
		done := startCall(t.Context(), c, putKey)
		time.Sleep(3 * minRetryDelay / 2)
		for _, attempt := range []string{"1", "3"} {
			r := <-n.requests
			if got := r.Header.Get(headerAttempt); got != attempt {
				t.Errorf("the node has received attempt %s, want %s", got, attempt)
			}
			n.send(r.number, "HTTP/1.1 204 No Content\r\n\r\n")
		}
		mustSucceed(t, done)
	})
}

func FuzzParseMessage(f *testing.F) {
	f.Add("HTTP/1.1 200 OK\r\nContent-Length: 1\r\nX-Starling-Meta-A: b", []byte("v"))
	f.Add("HTTP/1.1 204\r\n:", []byte{})
	f.Fuzz(func(t *testing.T, head string, body []byte) {
		if res, err := parseMessage(head, body, http.MethodGet); err == nil && res.parseSummary().Length > int64(len(body)) {
			t.Errorf("the response %+v is incomplete", res)
		}
	})
}
