package bearer_test

import (
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/bearer"
)

// A 401 does not draw the token from a client that has withheld it.
func TestWhenTokenIsSent(t *testing.T) {
	for target, isSent := range map[string]bool{
		"http://127.0.0.1:8701/": true, "http://[::1]:8701/": true, "http://localhost:8701/": true, "https://db.invalid:8701/": true,
		"http://proxy.invalid:8080/": true, "http://203.0.113.77:8701/": false, "http://localhost.invalid/": false,
	} {
		var sent []string
		send := func(r *http.Request) (*http.Response, error) {
			sent = append(sent, r.Header.Get("Authorization"))
			return &http.Response{StatusCode: http.StatusUnauthorized, Body: http.NoBody}, nil
		}
		token := bearer.Token{PlainHosts: []string{"Proxy.invalid"}}
		token.Set("st_1")
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPut, target, io.MultiReader(strings.NewReader("milk")))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := token.Do(send, r)
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(resp.Body)
		_ = resp.Body.Close()
		want := map[bool]string{true: "Bearer st_1"}[isSent]
		if err != nil || !slices.Equal(sent, []string{want}) || strings.Contains(string(body), "use HTTPS") == isSent {
			t.Errorf("%s: sent the headers %q, and got %q, %v", target, sent, body, err)
		}
	}
}

func TestOwnAddressesGetTheToken(t *testing.T) {
	addresses, err := net.InterfaceAddrs()
	if err != nil {
		t.Fatal(err)
	}
	for _, a := range addresses {
		host, _, _ := strings.Cut(a.String(), "/")
		u := &url.URL{Scheme: "http", Host: net.JoinHostPort(host, "8701")}
		proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: u})
		if got := new(bearer.Token).MaySendTo(u); got != (proxy == nil) {
			t.Errorf("%v with the proxy %v: %v", u, proxy, got)
		}
	}
}
