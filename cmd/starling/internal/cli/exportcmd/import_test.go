package exportcmd

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

// slowNode times out on requests with more than 30 lines, and collects the others.
type slowNode struct{ imported bytes.Buffer }

func (n *slowNode) RoundTrip(r *http.Request) (*http.Response, error) {
	body, err := io.ReadAll(r.Body)
	lines := bytes.Count(body, []byte("\n"))
	status, text := http.StatusGatewayTimeout, `{"code":"timeout","message":"the request timed out"}`
	if lines <= 30 {
		n.imported.Write(body)
		status, text = http.StatusOK, fmt.Sprintf(`{"keys":%d}`, lines)
	}
	return &http.Response{StatusCode: status, Body: io.NopCloser(strings.NewReader(text))}, err
}

func TestImportShrinksRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lines strings.Builder
		for i := range 1000 {
			fmt.Fprintf(&lines, `{"key":"k%d","type":"set","members":["a"]}`+"\n", i)
		}
		const header = `{"type":"header","format":"starling-export","version":1,"bucket":"b"}` + "\n"
		from, err := openSource(strings.NewReader(header+lines.String()+`{"type":"end"}`+"\n"), nil)
		if err != nil {
			t.Fatal(err)
		}
		node, caller, keys := new(slowNode), base.NewCaller(""), 0
		caller.HTTPClient = &http.Client{Transport: node}
		nodes := &cluster{urls: []string{"http://n1.invalid"}, attempts: 3, stderr: io.Discard}
		err = nodes.sendBatches(base.WithCaller(t.Context(), caller), &batcher{from: from}, "b",
			func(done schema.ImportResult) { keys += done.Keys })
		if isSame := node.imported.String() == lines.String(); err != nil || keys != 1000 || !isSame {
			t.Errorf("imported %d keys, each once and in order: %t, error %v", keys, isSame, err)
		}
	})
}
