package node

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/vclock"
)

// A single node applies a changed secret file as soon as the file is valid.
func TestSecretsFollowTheFile(t *testing.T) {
	t.Parallel()
	old, next := strings.Repeat("07", 32), strings.Repeat("c3", 32)
	cfg := testConfig(t, 0, 1, nil)
	cfg.SecretFile = filepath.Join(t.TempDir(), "secret")
	write := func(lines ...string) secret.Set {
		t.Helper()
		text := strings.Join(lines, "\n")
		if err := os.WriteFile(cfg.SecretFile, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		listed, _ := secret.Parse(text) // ignore the error: listed is nil for an invalid file
		return listed
	}
	write(old)
	n := startNode(t, cfg)
	waitReady(t, n)
	sealed := n.tokenKeyring().Seal(vclock.Token{Reap: 1}, "b", "k")
	result := func() string { return (inspector{n}).Secrets().Problem }

	write("no secret")
	waitFor(t, "the invalid file is reported", func() bool { return strings.Contains(result(), "stay in use") })
	setMode := func(mode os.FileMode) {
		if err := os.Chmod(cfg.SecretFile, mode); err != nil {
			t.Fatal(err)
		}
	}
	setMode(0o644)
	both := write(next, old)
	waitFor(t, "the readable file is refused", func() bool { return strings.Contains(result(), "chmod o-rw") })
	setMode(0o640)
	waitFor(t, "the next secret is used", func() bool { return n.currentSecrets().Equal(both) && result() == "" })
	if _, err := n.tokenKeyring().Open(sealed, "b", "k"); err != nil {
		t.Errorf("a token signed with the old secret is rejected: %v", err)
	}
	if s := (inspector{n}).Secrets().Secrets; len(s) != 2 || !s[0].Used || s[1].Until == nil {
		t.Errorf("reported secrets: %+v", s)
	}
	last := write(next)
	waitFor(t, "the old secret is dropped", func() bool { return n.currentSecrets().Equal(last) })
	if _, err := n.tokenKeyring().Open(sealed, "b", "k"); err == nil {
		t.Error("a token signed with the dropped secret is still accepted")
	}
}
