package httpd

import (
	"strings"
	"testing"
)

func TestWebRefusesWhatCannotMatch(t *testing.T) {
	check := func(w Web, want string) {
		t.Helper()
		if err := w.Validate(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%+v: %v, want %q", w, err, want)
		}
	}
	for origin, want := range map[string]string{
		"*": "", "https://shop.example": "", "http://shop.example:443": "", "http://[::1]:8080": "", "capacitor://localhost": "",
		"https://*.shop.example":   "list each origin",
		"http://localhost:*":       "list each origin",
		"https://shop.example:443": "remove :443",
		"http://shop.example:80":   "remove :80",
		"https://shop.example:":    "only the scheme",
		"https://:8080":            "only the scheme",
		"https://bücher.example":   "Punycode",
	} {
		check(Web{Origins: []string{origin}}, want)
	}
	for name, want := range map[string]string{"*": "", "*.example.com": "", "db*.example.com": "list each name", "*.*.com": "list each name"} {
		check(Web{AllowedHosts: []string{name}}, want)
	}
}
