package base

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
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
