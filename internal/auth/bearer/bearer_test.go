package bearer_test

import (
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/bearer"
)

// Over plain HTTP to a remote host, the client must first try without the token. If the host replies with
// 401, the client must repeat the request with the token and the same body.
func TestWhenTokenIsSent(t *testing.T) {
	const token, none = "Bearer st_1", ""
	for _, c := range []struct {
		url    string
		asks   bool
		shown  []string // Authorization headers sent in the course of two requests
		status int
		told   string
	}{
		{"http://127.0.0.1:8701/", true, []string{token, token}, 200, ""},
		{"http://[::1]:8701/", true, []string{token, token}, 200, ""},
		{"http://localhost:8701/", true, []string{token, token}, 200, ""},
		{"https://192.0.2.1:8701/", true, []string{token, token}, 200, ""},
		{"http://192.0.2.1:8701/", false, []string{none, none}, 403, ""},
		{"http://localhost.example.com/", false, []string{none, none}, 403, ""},
		{"http://192.0.2.1:8701/", true, []string{none, token, token}, 200, "192.0.2.1:8701"},
	} {
		var shown, told []string
		send := func(r *http.Request) (*http.Response, error) {
			body, err := io.ReadAll(r.Body)
			if string(body) != "milk" {
				t.Errorf("%s: the body is %q", c.url, body)
			}
			shown = append(shown, r.Header.Get("Authorization"))
			status := http.StatusOK
			if shown[len(shown)-1] == none {
				status = map[bool]int{true: http.StatusUnauthorized, false: http.StatusForbidden}[c.asks]
			}
			return &http.Response{StatusCode: status, Body: http.NoBody}, err
		}
		var bearerToken bearer.Token
		bearerToken.Set("st_1")
		for range 2 {
			ctx := bearer.OnExposure(t.Context(), func(host string) { told = append(told, host) })
			r, err := http.NewRequestWithContext(ctx, http.MethodPut, c.url, strings.NewReader("milk"))
			if err != nil {
				t.Fatal(err)
			}
			resp, err := bearerToken.Do(send, r)
			if err != nil || resp.StatusCode != c.status {
				t.Errorf("%s: %v, %v", c.url, resp, err)
				continue
			}
			_ = resp.Body.Close()
		}
		if !slices.Equal(shown, c.shown) || strings.Join(told, " ") != c.told {
			t.Errorf("%s: sent headers %q, notified of %q", c.url, shown, told)
		}
	}
}

// A request whose body cannot be sent twice must carry the token on the first attempt, without waiting for a
// 401.
func TestUnreplayableBody(t *testing.T) {
	var token bearer.Token
	token.Set("st_1")
	r, err := http.NewRequestWithContext(t.Context(), http.MethodPut, "http://192.0.2.1/", io.MultiReader(strings.NewReader("x")))
	if err != nil {
		t.Fatal(err)
	}
	failed := errors.New("no network")
	_, err = token.Do(func(*http.Request) (*http.Response, error) { return nil, failed }, r) //nolint:bodyclose // no response is returned
	if !errors.Is(err, failed) || r.Header.Get("Authorization") == "" {
		t.Errorf("%v, %v", err, r.Header)
	}
}
