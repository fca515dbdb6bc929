package linkcmd

import (
	"os"
	"path/filepath"
	"testing"
)

func TestAddAcceptsPastedInput(t *testing.T) {
	c := addCmd{From: []string{" HTTPS://east:1/\r"}, PeerTokenFile: filepath.Join(t.TempDir(), "token")}
	for _, text := range []string{"t\n", "\ufefft\r\n", "\xff\xfet\x00\n\x00"} {
		if err := os.WriteFile(c.PeerTokenFile, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if r, err := c.buildRequest(); err != nil || r.PeerToken != "t" || r.From[0] != "https://east:1" {
			t.Errorf("%q: %+v, %v", text, r, err)
		}
	}
}
