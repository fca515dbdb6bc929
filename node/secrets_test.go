package node

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/vclock"
)

// A node alone goes by its file as soon as that makes sense.
func TestSecretsFollowTheFile(t *testing.T) {
	t.Parallel()
	old, next := strings.Repeat("07", 32), strings.Repeat("c3", 32)
	cfg := configOf(t, 0, 1, nil)
	cfg.SecretFile = filepath.Join(t.TempDir(), "secret")
	write := func(lines ...string) secret.Set {
		t.Helper()
		text := strings.Join(lines, "\n")
		if err := os.WriteFile(cfg.SecretFile, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		listed, _ := secret.Parse(text) // nothing, if it makes no sense
		return listed
	}
	write(old)
	n := startNode(t, cfg)
	waitReady(t, n)
	sealed := n.tokens().Seal(vclock.Token{Reap: 1}, "b", "k")
	told := func() string { return (inspector{n}).Secrets().Problem }

	write("no secret")
	until(t, "a file without a secret is told of", func() bool { return strings.Contains(told(), "stay in use") })
	both := write(next, old)
	until(t, "the next secret is used", func() bool { return n.secrets().Equal(both) && told() == "" })
	if _, err := n.tokens().Open(sealed, "b", "k"); err != nil {
		t.Errorf("what the old secret signed: %v", err)
	}
	if s := (inspector{n}).Secrets().Secrets; len(s) != 2 || !s[0].Used || s[1].Until == nil {
		t.Errorf("told: %+v", s)
	}
	last := write(next)
	until(t, "the old one is gone", func() bool { return n.secrets().Equal(last) })
	if _, err := n.tokens().Open(sealed, "b", "k"); err == nil {
		t.Error("what the old secret signed is good after it")
	}
}
