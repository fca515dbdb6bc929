package node

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// A client whose clock is ahead removes a missing member, adds it, and sends the removal again.
func TestResentRemovalSparesNewMember(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	if _, err := nodes[0].BucketAdmin().Put(t.Context(), "homes", bucket.Change{Policy: bucket.LWW, Home: true}); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"homes", "leaderless"} {
		for method, body := range map[string]string{http.MethodPost: `{"remove": ["milk"]}`, http.MethodDelete: ""} {
			send := func(at int, verb string, header map[string]string, body, want string) {
				t.Helper()
				url := fmt.Sprintf("%s/v1/set/%s/%s", nodes[at].ClientURL(), name, method)
				if res := doRequest(t, verb, url, header, strings.NewReader(body)); res.status != http.StatusOK || !strings.Contains(res.body, want) {
					t.Errorf("%s %s with %v: got %d %s, want %s", verb, url, header, res.status, res.body, want)
				}
			}
			id := kv.NewWriteID(time.Now().Add(time.Minute), rand.Uint64).String()
			send(0, method, map[string]string{"X-Starling-Write-Id": id, "X-Starling-Attempt": "1"}, body, `"removed":0`)
			send(1, http.MethodPost, nil, `{"add": ["milk"]}`, `"added":1`)
			send(2, method, map[string]string{"X-Starling-Write-Id": id, "X-Starling-Attempt": "2"}, body, `"removed":0`)
			send(0, http.MethodGet, nil, "", "milk")
		}
	}
}
