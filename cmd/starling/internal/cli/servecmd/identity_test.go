package servecmd

import (
	"encoding/hex"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/secret"
)

var (
	testSecret    = strings.Repeat("5a", 32)
	testSecretRaw = []byte(strings.Repeat("\x5a", 32))
)

func TestSecret(t *testing.T) {
	secretFile := func(text string, mode os.FileMode) string {
		path := filepath.Join(t.TempDir(), "my secret")
		if err := errors.Join(os.WriteFile(path, []byte(text), mode), os.Chmod(path, mode)); err != nil {
			t.Fatal(err)
		}
		return path
	}
	tests := []struct {
		name, path, variable, want string
	}{
		{"hex file", secretFile(testSecret+"\n", 0o600), "", ""},
		{"group-readable file", secretFile(testSecret, 0o640), "", ""},
		{"variable", "", testSecret, ""},
		{"base64", "", "WlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlo=", ""},
		{"base64 without padding", "", "WlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlo", ""},
		{"none", "", "", "openssl rand -hex 32"},
		{"both", "/s", testSecret, "keep one"},
		{"world-readable file", secretFile(testSecret, 0o444), "", "(mode 0444): run chmod o-rw"},
		{"world-writable file", secretFile(testSecret, 0o602), "", "/my secret', or mount"},
		{"file that the chart mounts", secretFile(testSecret, 0o440), "", ""},
		{"short", "", testSecret[:62], "31 bytes but needs at least 32"},
		{"empty", secretFile("\n", 0o600), "", "there is no secret"},
		{"neither", "", "correct horse battery staple", "neither hex nor base64"},
		{"no file", "/no/such/secret", "", "/no/such/secret"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			got, err := loadSecret(tt.path, tt.variable)
			switch {
			case tt.want == "" && (err != nil || !got.Equal(secret.Set{testSecretRaw})):
				t.Errorf("got %x, %v", got, err)
			case tt.want != "" && (err == nil || !strings.Contains(err.Error(), tt.want)):
				t.Errorf("%v, want %q", err, tt.want)
			}
			if err != nil && tt.variable != "" && strings.Contains(err.Error(), tt.variable) {
				t.Errorf("the error shows the secret: %v", err)
			}
		})
	}
}

func FuzzSecret(f *testing.F) {
	f.Add(testSecret)
	f.Add("WlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlo=")
	f.Fuzz(func(t *testing.T, text string) {
		set, err := secret.Parse(text)
		for _, b := range set {
			if len(b) < secret.MinBytes {
				t.Fatalf("%q is taken for %d bytes", text, len(b))
			}
			if again, err := secret.Parse(hex.EncodeToString(b)); err != nil || string(again[0]) != string(b) {
				t.Fatalf("%q: not the same in hex: %v", text, err)
			}
		}
		if err == nil && len(set) == 0 {
			t.Fatalf("%q holds no secret, and is accepted", text)
		}
	})
}
