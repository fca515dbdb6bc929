package base

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// A command sends the token that its file holds now, or the previous one while the file is being rewritten.
func TestTokenFileIsReread(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer second" {
			http.Error(w, `{"error": "no_access", "code": "no_access"}`, http.StatusUnauthorized)
			return
		}
		_, _ = io.WriteString(w, "{}")
	}))
	defer server.Close()
	file := filepath.Join(t.TempDir(), "token")
	write := func(token string) {
		if err := os.WriteFile(file, []byte(token), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write("first")
	ctx, err := ClusterFlags{TokenFile: file}.attachCaller(t.Context(), &Env{Getenv: func(string) string { return "" }})
	if err != nil {
		t.Fatal(err)
	}
	for _, token := range []string{"first", "second", ""} {
		write(token)
		began := time.Now()
		err := GetJSON(ctx, server.URL, &struct{}{})
		if refusal := FindRefusal(ctx, began); (err != nil) != (token == "first") || (refusal != nil) != (err != nil) {
			t.Errorf("with %q in the file: %v; the refusal is %v", token, err, refusal)
		}
	}
}

func TestTokenOverPlainHTTPGoesOnlyToAllowedEndpoints(t *testing.T) {
	for _, isAllowed := range []bool{false, true} {
		flags := ClusterFlags{Endpoint: []NodeURL{"http://proxy.invalid:8701"}, AllowTokenOverHTTP: isAllowed}
		ctx, err := flags.attachCaller(t.Context(), &Env{Getenv: func(string) string { return "" }})
		if err != nil {
			t.Fatal(err)
		}
		if c := CallerFrom(ctx); c.MaySendToken("http://proxy.invalid:8801") != isAllowed || c.MaySendToken("http://node.invalid:8701") {
			t.Errorf("with --allow-token-over-http=%v, the token goes to %q", isAllowed, c.Bearer.PlainHosts)
		}
	}
}

func TestRedirectToPlainHTTPIsNotFollowed(t *testing.T) {
	plain := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("plain HTTP carried a request with the token %q", r.Header.Get("Authorization"))
	}))
	defer plain.Close()
	secure := httptest.NewTLSServer(http.RedirectHandler(plain.URL, http.StatusFound))
	defer secure.Close()
	roots := x509.NewCertPool()
	roots.AddCert(secure.Certificate())
	err := GetJSON(NewCaller("st_1").WithTLS(t.Context(), &tls.Config{RootCAs: roots}, nil), secure.URL, &struct{}{})
	if err == nil || !strings.Contains(err.Error(), "302") {
		t.Errorf("got %v, want the redirect as an error", err)
	}
}
