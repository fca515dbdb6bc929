package admin

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// forwardTimeout limits the time for a request that is forwarded to another node. It is long because dumping
// the records of a large node takes a while.
const forwardTimeout = 10 * time.Minute

// forwardedHeaders are the request headers that the other node receives.
var forwardedHeaders = []string{
	fasthttp.HeaderAuthorization, fasthttp.HeaderContentType, schema.HeaderWriteID, schema.HeaderAttempt,
	httpd.HeaderTraceparent, httpd.HeaderTracestate,
}

// forwardRequest proxies a request to another node. For example, /node/n2/repairs returns the response of
// node n2 to /repairs.
func (s *Service) forwardRequest(x *httpd.Exchange) error {
	name, path := x.SplitForwardPath()
	if len(name) == 0 || s.Reach == nil {
		return httpd.BadRequest("cannot forward this request: use /v1/node/{name}/{path}, such as /v1/node/n2/repairs")
	}
	// Refuse to forward a request twice, because each hop would hold a connection to the next.
	if bytes.HasPrefix(path, []byte(httpd.ForwardPath)) {
		return httpd.BadRequest("a request can be forwarded only once: use /v1/node/{name}/{path}")
	}
	var body []byte
	if x.Header.IsPut() {
		limit := s.Server.Limits().HeldBytes
		if x.IsAuthorized(access.Admin) {
			limit = backup.MaxRestoreBytes
		}
		var err error
		if body, err = x.ReadBody(limit); err != nil {
			return err
		}
	}
	// When this context ends, the connection to the other node is closed, so it does not leak if the client
	// disappears.
	ctx, cancel := x.WithTimeout(forwardTimeout)
	conn, err := s.Reach(ctx, string(name))
	if err != nil {
		cancel()
		return unreachableError(string(name), err)
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	request := formatForwardedHead(x, path, len(body))
	x.Attempted = true // from here on, the other node may carry out the request even if no response arrives
	if _, err := (&net.Buffers{request, body}).WriteTo(conn); err != nil {
		cancel()
		return unreachableError(string(name), err)
	}
	response, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: string(x.Method())})
	if err != nil {
		cancel()
		return unreachableError(string(name), err)
	}
	if id := response.Header.Get(schema.HeaderTrace); id != "" {
		x.AddHeader(schema.HeaderTrace, id)
	}
	contentType := response.Header.Get(fasthttp.HeaderContentType)
	x.RespondStream(response.StatusCode, contentType, int(response.ContentLength), func(w io.Writer) error {
		defer cancel()
		_, err := io.Copy(w, response.Body)
		return err
	})
	if x.IsHead() {
		cancel()
	}
	return nil
}

// formatForwardedHead returns the request line and the headers that the other node receives.
func formatForwardedHead(x *httpd.Exchange, path []byte, bodyLength int) []byte {
	request := fmt.Appendf(nil, "%s %s%s", x.Method(), parse.V1, path)
	if len(x.Query) > 0 {
		request = append(append(request, '?'), x.Query...)
	}
	request = append(request, " HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"...)
	if !x.Visitor().IsLocal() { // the other node must check the token, even if its own machine needs none
		request = append(request, "Forwarded: for=unknown\r\n"...)
	}
	for name, value := range x.Header.All() {
		if slices.Contains(forwardedHeaders, string(name)) {
			request = fmt.Appendf(request, "%s: %s\r\n", name, value)
		}
	}
	if x.Header.IsPut() {
		request = fmt.Appendf(request, "Content-Length: %d\r\n", bodyLength)
	}
	return append(request, "\r\n"...)
}

func unreachableError(name string, err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		err = errors.New("it has just stopped")
	}
	return &httpd.Error{
		Status: fasthttp.StatusBadGateway, Code: schema.CodeUnreached,
		Message: fmt.Sprintf("cannot forward the request to node %s: %v", name, err),
	}
}
