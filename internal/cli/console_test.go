package cli

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// The page reaches the cluster with the rights of the command, and nobody else does.
func TestConsoleRequiresItsKey(t *testing.T) {
	f := newFakeCluster(t, 2)
	var progress http.Header
	f.fault = func(_ string, r *http.Request) int { progress = r.Header.Clone(); return 0 }
	ctx := WithCaller(t.Context(), NewCaller("st_ours"))
	p, err := (&ConsoleCmd{ClusterFlags: ClusterFlags{Endpoint: []NodeURL{NodeURL(f.nodes[0].URL)}}}).newTransport(ctx)
	if err != nil {
		t.Fatal(err)
	}
	d := newConsoleHandler(p)
	server := httptest.NewServer(d)
	defer server.Close()
	browser := server.Client()
	browser.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	get := func(path, token string) (int, string) {
		t.Helper()
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, server.URL+path, http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		r.Header.Set("Cookie", "of=another port")
		r.Header.Set("Origin", server.URL)
		r.Header.Set("Authorization", "Bearer "+token)
		response, err := browser.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		body, err := io.ReadAll(response.Body)
		if err != nil {
			t.Fatal(err)
		}
		return response.StatusCode, string(body) + response.Header.Get("Location")
	}

	for _, token := range []string{"", "st_ours", d.key + "x"} {
		if status, body := get("/cluster", token); status != http.StatusUnauthorized || strings.Contains(body, "n1") {
			t.Errorf("with %q: %d %s", token, status, body)
		}
	}
	if status, body := get("/cluster", d.key); status != http.StatusOK || !strings.Contains(body, `"node":"n1"`) {
		t.Errorf("the page: %d %s", status, body)
	}
	if progress.Get("Authorization") != "Bearer st_ours" || progress.Get("Cookie")+progress.Get("Origin") != "" {
		t.Errorf("the node was shown %v", progress)
	}

	for i, want := range []int{http.StatusSeeOther, http.StatusUnauthorized} {
		if status, to := get(d.oneTimePath, ""); status != want || strings.Contains(to, d.key) != (i == 0) {
			t.Errorf("opened %d times: %d, to %s", i+1, status, to)
		}
	}

	f.nodes[0].Close()
	if status, body := get("/cluster", d.key); status != http.StatusOK || !strings.Contains(body, `"node":"n2"`) {
		t.Errorf("after the end of n1: %d %s", status, body)
	}
	f.nodes[1].Close()
	if status, body := get("/cluster", d.key); status != http.StatusBadGateway || !strings.Contains(body, "does not answer") {
		t.Errorf("after the end of all: %d %s", status, body)
	}
}
