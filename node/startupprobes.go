package node

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/parse"
)

const (
	// startupProbeDelay lets requests stay in the listener's backlog during a short wait, so that the API serves them.
	startupProbeDelay   = 500 * time.Millisecond
	startupProbeTimeout = 2 * time.Second
	startupAcceptPause  = 50 * time.Millisecond
	maxStartupConns     = 64
	maxStartupHeadBytes = 64 << 10
)

// serveStartupProbes responds to health checks while the node waits in the check for copies, so that a supervisor does not
// kill it. The API cannot do that, because it needs the connections to peers. When ctx ends, ln stays open for the API.
func (n *Node) serveStartupProbes(ctx context.Context, ln net.Listener) {
	if deadline.Sleep(ctx, startupProbeDelay) == nil {
		n.serveBriefly(ctx, ln, n.serveStartupProbe)
	}
}

// serveBriefly gives each connection to serve for a short time, until ctx ends. It does nothing if ln is nil.
func (n *Node) serveBriefly(ctx context.Context, ln net.Listener, serve func(net.Conn, *bufio.Reader) error) {
	tcp, ok := ln.(*net.TCPListener)
	if !ok {
		return
	}
	var workers sync.WaitGroup
	workers.Go(func() {
		<-ctx.Done()
		_ = tcp.SetDeadline(time.Now()) // interrupts Accept
	})
	for conns := n.tlsPort.NewPool(maxStartupConns); ctx.Err() == nil; {
		c, err := tcp.Accept()
		if err != nil {
			_ = deadline.Sleep(ctx, startupAcceptPause)
			continue
		}
		entry := conns.Add(c)
		workers.Go(func() {
			defer entry.Leave()
			_ = n.openBriefConn(c, serve) // a failure concerns only this client
			_ = c.Close()
		})
	}
	workers.Wait()
	_ = tcp.SetDeadline(time.Time{})
}

// openBriefConn calls serve with the connection, over TLS if the client uses it.
func (n *Node) openBriefConn(c net.Conn, serve func(net.Conn, *bufio.Reader) error) error {
	if err := c.SetDeadline(time.Now().Add(startupProbeTimeout)); err != nil {
		return err
	}
	in := bufio.NewReader(c)
	c, err := n.tlsPort.Open(c, in, startupProbeTimeout)
	if err != nil {
		return err
	}
	return serve(c, in)
}

// serveStartupProbe responds to one request.
func (n *Node) serveStartupProbe(c net.Conn, in *bufio.Reader) error {
	req, err := http.ReadRequest(bufio.NewReader(io.LimitReader(in, maxStartupHeadBytes)))
	if err != nil {
		return err
	}
	return writeStartupResponse(c, req, n.gossip.DescribeCopyCheck())
}

func writeStartupResponse(w io.Writer, req *http.Request, reason string) error {
	res := http.Response{
		StatusCode: http.StatusServiceUnavailable, ProtoMajor: 1, ProtoMinor: 1, Request: req, Close: true,
		Header: http.Header{"Content-Type": {"text/plain; charset=utf-8"}},
	}
	var body string
	switch strings.TrimPrefix(req.URL.Path, parse.V1) {
	case "/livez":
		res.StatusCode, body = http.StatusOK, "ok\n"
	case "/readyz":
		body = "[-] copy: " + reason + "\nnot ready\n"
	default:
		text, err := json.Marshal(kv.Error{Code: kv.CodeNotReady, Outcome: kv.NotApplied, Message: reason})
		if err != nil {
			return err
		}
		res.Header, body = http.Header{"Content-Type": {"application/json"}, "Retry-After": {"1"}}, string(text)
	}
	res.Body, res.ContentLength = io.NopCloser(strings.NewReader(body)), int64(len(body))
	return res.Write(w)
}
