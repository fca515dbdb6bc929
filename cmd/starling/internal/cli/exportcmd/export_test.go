package exportcmd

import (
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/node/api/schema"
)

// failOnce fails its first request, and serves the others.
type failOnce struct {
	status    int // of the first response; 0 for none
	body      string
	err       error
	hasFailed bool
}

func (c *failOnce) RoundTrip(*http.Request) (*http.Response, error) {
	if c.hasFailed {
		return newResponse(http.StatusOK, "{}"), nil
	}
	if c.hasFailed = true; c.err != nil {
		return nil, c.err
	}
	return newResponse(c.status, c.body), nil
}

func newResponse(status int, body string) *http.Response {
	header := http.Header{"Content-Type": {"application/json"}}
	return &http.Response{StatusCode: status, Header: header, Body: io.NopCloser(strings.NewReader(body))}
}

// importLines imports the lines of an export through the transport, and returns the number of keys.
func importLines(t *testing.T, transport http.RoundTripper, lines string) (keys int) {
	t.Helper()
	const header = `{"type":"header","format":"starling-export","version":1,"bucket":"b"}` + "\n"
	from, err := openSource(strings.NewReader(header+lines+`{"type":"end"}`+"\n"), nil)
	if err != nil {
		t.Fatal(err)
	}
	cl, err := client.New([]string{"n1.invalid:1"}, client.Config{Transport: transport, Attempts: 3})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()
	nodes := &cluster{client: cl, stderr: io.Discard}
	if err := nodes.sendBatches(t.Context(), &batcher{from: from}, "b", func(done schema.ImportResult) { keys += done.Keys }); err != nil {
		t.Fatal(err)
	}
	return keys
}

func TestRetryDoesNotOverlapAnImport(t *testing.T) {
	for failure, waits := range map[*failOnce]bool{
		{err: io.ErrUnexpectedEOF}:                                            true,
		{status: http.StatusGatewayTimeout, body: "from a proxy"}:             true,
		{status: http.StatusServiceUnavailable, body: `{"code":"not_ready"}`}: false,
		{err: &net.OpError{Op: "dial", Err: io.EOF}}:                          false,
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			importLines(t, failure, `{"key":"k","type":"set","members":["a"]}`+"\n")
			if waited := time.Since(began); (waited > schema.TransferTimeout) != waits {
				t.Errorf("%+v: retried after %v", failure, waited)
			}
		})
	}
}
