package client

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
)

// challenger responds to every request with 401, and records its token.
type challenger struct{ tokens []string }

func (c *challenger) RoundTrip(r *http.Request) (*http.Response, error) {
	c.tokens = append(c.tokens, r.Header.Get("Authorization"))
	w := httptest.NewRecorder()
	w.WriteHeader(http.StatusUnauthorized)
	return w.Result(), nil
}

func TestTokenOverPlainHTTPNeedsConsent(t *testing.T) {
	for isAllowed, want := range map[bool]string{false: "", true: "Bearer st_1"} {
		server := new(challenger)
		c, err := New([]string{"db.invalid:8701"}, Config{Token: "st_1", AllowTokenOverHTTP: isAllowed, Transport: server})
		if err != nil {
			t.Fatal(err)
		}
		_, err = c.Get(t.Context(), key, Read{})
		c.Close()
		isExplained := CodeOf(err) == kv.CodeNoAccess && strings.Contains(err.Error(), "AllowTokenOverHTTP")
		if !slices.Equal(server.tokens, []string{want}) || isExplained == isAllowed {
			t.Errorf("AllowTokenOverHTTP=%v: sent %q, and got %v", isAllowed, server.tokens, err)
		}
	}
}
