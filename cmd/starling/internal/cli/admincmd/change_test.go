package admincmd

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

// Without a terminal, the advice to add --yes is useful only if the cluster would accept the request.
func TestConfirmPlanWithoutTerminal(t *testing.T) {
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body := `{}`
		if r.URL.Path == "/idle" {
			w.WriteHeader(http.StatusConflict)
			body = `{"code":"refused","error":"no change is in progress","message":"no change is in progress"}`
		}
		_, _ = io.WriteString(w, body)
	}))
	defer node.Close()
	env := &base.Env{Stdin: strings.NewReader("y\n"), Stderr: io.Discard}
	confirm := confirmFlag{}.confirmer()
	if _, err := confirmPlan(t.Context(), env, node.URL+"/idle", confirm); err == nil || !strings.Contains(err.Error(), "no change") {
		t.Errorf("with no change in progress, got %v", err)
	}
	if _, err := confirmPlan(t.Context(), env, node.URL+"/busy", confirm); !errors.Is(err, errNoTerminal) {
		t.Errorf("with a change in progress, got %v", err)
	}
}

func TestDescribeToken(t *testing.T) {
	for role, want := range map[string]string{"metrics": "metrics only, no expiry", "read": "read all buckets, no expiry"} {
		if got := describeToken(schema.AccessToken{Role: role}); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
