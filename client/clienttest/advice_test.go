package clienttest_test

import (
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client/clienttest"
)

// Someone who sends only plain requests learns from each surprising response what to do, and the advice works.
func TestPlainRequestsGetAdvice(t *testing.T) {
	c := clienttest.New(t)
	send := func(method, query string, wantStatus int) *httptest.ResponseRecorder {
		t.Helper()
		body := ""
		if method == "PUT" {
			body = "milk"
		}
		w := httptest.NewRecorder()
		c.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), method, "/v1/kv/carts/ann"+query, strings.NewReader(body)))
		if w.Code != wantStatus {
			t.Fatalf("%s %s: got %d %s, want status %d", method, query, w.Code, w.Body, wantStatus)
		}
		return w
	}
	expectMention := func(text, want string) {
		t.Helper()
		if !strings.Contains(text, want) {
			t.Errorf("%q does not mention %q", text, want)
		}
	}
	for range 100 {
		send("PUT", "", 204)
	}
	expectMention(send("GET", "", 300).Header().Get("X-Starling-Advice"), "overwrite=true")
	expectMention(send("PUT", "", 409).Body.String(), "overwrite=true")
	expectMention(send("DELETE", "", 428).Body.String(), "overwrite=true")
	send("PUT", "?overwrite=true", 204)
	if advice := send("GET", "", 200).Header().Get("X-Starling-Advice"); advice != "" {
		t.Errorf("a single value has the advice %q", advice)
	}
	send("DELETE", "?overwrite=true", 204)
	expectMention(send("GET", "", 404).Body.String(), "was deleted")
}
