//go:build e2e

package chaos

import (
	"encoding/json"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// receiveFromThirdCluster fills the bucket "restored" by a merging restore, and the bucket "linked" through a link.
func (s *standbySite) receiveFromThirdCluster() {
	third, repository := newStandbySite(s.T, 3, "--partitions=16"), s.T.TempDir()
	clustertest.StartAll(third.nodes...)
	defer third.destroyNodes()
	third.runCommand("put restored/k merged")
	third.runCommand("backup create " + repository)
	s.runCommand("backup restore " + repository + " --bucket restored")

	text, err := os.ReadFile(third.DataDir("secret"))
	s.check(err)
	secrets, err := secret.Parse(string(text))
	s.check(err)
	s.check(os.WriteFile(third.DataDir("token"), []byte(secrets.Admins().Token()), 0o600))
	third.runCommand("put linked/k remote")
	s.runCommand("link add linked --from " + third.nodes[0].URL + " --peer-token-file " + third.DataDir("token"))
	s.awaitOutput("get linked/k", "remote")
	s.expectOutput("counter add linked/c 1", "is linked")
}

// expectResponse sends a request such as "GET /kv/b/k". The status or the body of the response must contain want.
func (s *standbySite) expectResponse(line, body string, header http.Header, want string) (http.Header, []byte) {
	s.T.Helper()
	method, target, _ := strings.Cut(line, " ")
	request, err := http.NewRequestWithContext(s.T.Context(), method, s.nodes[0].URL+"/v1"+target, strings.NewReader(body))
	s.check(err)
	request.Header = header
	response, err := clustertest.HTTPClient.Do(request)
	s.check(err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if s.check(err); !strings.Contains(response.Status+string(text), want) {
		s.T.Errorf("broken: %s: %s %.500s, want %s", line, response.Status, text, want)
	}
	return response.Header, text
}

// runHTTPClient uses the primary. The returned function continues on the promoted standby, with the same tokens and write ID.
func (s *standbySite) runHTTPClient() func(promoted *standbySite) {
	const (
		batch = `{"atomic": true, "requests": [{"put": "h~one/debit", "value": "1", "if_none_match": "*"},
			{"put": "h~one/credit", "value": "1", "if_none_match": "*"}]}`
		imported = `{"key": "k", "type": "value", "values": [{"data": "milk"}]}`
	)
	writeID := http.Header{schema.HeaderWriteID: {kv.NewWriteID(time.Now(), rand.Uint64).String()}}
	newSession := http.Header{schema.HeaderSession: {"new"}}
	s.expectResponse("POST /batch", batch, nil, "200 OK")
	s.expectResponse("POST /import/imported", imported, nil, "200 OK")
	s.expectResponse("POST /counter/types/once", `{"add": 1}`, writeID, `"value":1}`)
	written, _ := s.expectResponse("PUT /kv/feed/k", "tea", newSession, "204 No Content")
	_, text := s.expectResponse("GET /watch/feed?wait=20s", "", nil, "tea")
	var page struct {
		Cursor string `json:"cursor"`
	}
	s.check(json.Unmarshal(text, &page))

	return func(promoted *standbySite) {
		promoted.expectResponse("POST /counter/types/once", `{"add": 1}`, writeID, `"value":1}`)
		promoted.expectResponse("POST /batch", batch, nil, "412 Precondition Failed")
		promoted.expectResponse("GET /kv/feed/k", "", http.Header{schema.HeaderSession: written.Values(schema.HeaderSession)}, "bad_session")
		promoted.expectResponse("GET /kv/feed/k", "", newSession, "tea")
		promoted.expectResponse("GET /watch/feed?wait=1s&since="+page.Cursor, "", nil, "bad_context")
		promoted.expectResponse("GET /watch/feed?wait=20s", "", nil, "tea")
		promoted.expectResponse("POST /import/imported-later", imported, nil, "200 OK")
		promoted.runCommand("bucket copy imported-later copied")
		promoted.expectOutput("get copied/k", "milk")
	}
}
