package exportcmd

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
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
	return newResponse(status, text), err
}

func TestImportShrinksRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lines strings.Builder
		for i := range 1000 {
			fmt.Fprintf(&lines, `{"key":"k%d","type":"set","members":["a"]}`+"\n", i)
		}
		node := new(slowNode)
		keys := importLines(t, node, lines.String())
		if isSame := node.imported.String() == lines.String(); keys != 1000 || !isSame {
			t.Errorf("imported %d keys, each once and in order: %t", keys, isSame)
		}
	})
}
