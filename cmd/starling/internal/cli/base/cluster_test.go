package base

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

// Nodes advertise loopback admin addresses by default, so the CLI can reach only the admin port of the node
// on its own machine. It must send admin requests for the other nodes through that node.
func TestAdminEndpointsThroughProxy(t *testing.T) {
	members := []schema.Node{{Name: "n1", Member: true, Alive: true}, {Name: "n2", Member: true, Alive: true}}
	here := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		name, _, passed := strings.Cut(strings.TrimPrefix(r.URL.Path, "/v1/node/"), "/")
		if !passed || name == "" {
			name = "n2"
		}
		if err := json.NewEncoder(w).Encode(schema.Cluster{ID: "c0ffee", Node: name, Nodes: members}); err != nil {
			t.Error(err)
		}
	}))
	defer here.Close()
	members[0].AdminAddr = strings.TrimPrefix(here.URL, "http://")
	asked := schema.Cluster{ID: "c0ffee", Node: "n1", Nodes: members}
	for i, o := range FindAdminEndpoints(t.Context(), asked, IsMember) {
		want := []string{here.URL + "/v1/node/n1", here.URL + "/v1"}[i]
		if o.Err != nil || o.Name != members[i].Name || o.URL != want {
			t.Errorf("%s at %s, %v; want it at %s", o.Name, o.URL, o.Err, want)
		}
	}
	asked.ID = "another"
	for _, o := range FindAdminEndpoints(t.Context(), asked, IsMember) {
		if o.Err == nil {
			t.Errorf("%s of another cluster was accepted", o.Name)
		}
	}
}

// A token takes precedence over STARLING_SECRET_FILE. If the user cannot read that file, the command warns
// and continues without it.
func TestSecretFileByVariable(t *testing.T) {
	file := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(file, []byte(strings.Repeat("5a", 32)), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		file, token  string
		admin, warns bool
	}{{file, "", true, false}, {file, "shown", false, false}, {file + ".none", "", false, true}, {"", "", false, false}} {
		var text strings.Builder
		variables := map[string]string{secretFileVariable: tt.file, TokenVariable: tt.token}
		token, known, err := ClusterFlags{}.loadCredentials(&Env{Stderr: &text, Getenv: func(name string) string { return variables[name] }})
		if err != nil || (known != nil) != tt.admin || (text.Len() > 0) != tt.warns || !tt.admin && token != tt.token {
			t.Errorf("%+v: token %q, %v, %s", tt, token, err, &text)
		}
	}
}

// A command in a node's container has only the node's STARLING_SECRET.
func TestSecretByVariable(t *testing.T) {
	for _, shown := range []string{"", "shown"} {
		variables := map[string]string{SecretVariable: strings.Repeat("5a", 32), TokenVariable: shown}
		token, known, err := ClusterFlags{}.loadCredentials(&Env{Getenv: func(name string) string { return variables[name] }})
		if err != nil || token == "" || (known != nil) != (shown == "") || (token == shown) != (shown != "") {
			t.Errorf("with the token %q: got %q, %v", shown, token, err)
		}
	}
}

func TestDialAddress(t *testing.T) {
	for listen, want := range map[string]string{
		"0.0.0.0:8801": "192.0.2.1:8801", "[::]:8801": "192.0.2.1:8801", "127.0.0.1:8801": "127.0.0.1:8801", "n1.example:8801": "n1.example:8801",
	} {
		if got := dialAddress(listen, "192.0.2.1:8701"); got != want {
			t.Errorf("%s is reached at %s, want %s", listen, got, want)
		}
	}
}
