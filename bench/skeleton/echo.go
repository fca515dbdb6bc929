package skeleton

import (
	"bytes"

	"github.com/valyala/fasthttp"
)

// Sizes of the values that the echo server returns, in bytes.
const (
	echoSmall = 100
	echoLarge = 1 << 10
)

// NewEcho returns a server that responds to every write with 204 and to every read with a fixed value. It
// shows the upper bound for any server on this HTTP library. Keys that begin with "l" get the large value.
func NewEcho() *fasthttp.Server {
	small, large := bytes.Repeat([]byte("v"), echoSmall), bytes.Repeat([]byte("v"), echoLarge)
	return &fasthttp.Server{
		NoDefaultServerHeader: true, NoDefaultDate: true, NoDefaultContentType: true,
		Handler: func(ctx *fasthttp.RequestCtx) {
			if ctx.Request.Header.IsPut() {
				ctx.SetStatusCode(fasthttp.StatusNoContent)
				return
			}
			if bytes.HasPrefix(ctx.Request.Header.RequestURI(), []byte(prefix+"l")) {
				ctx.Response.SetBodyRaw(large)
				return
			}
			ctx.Response.SetBodyRaw(small)
		},
	}
}
