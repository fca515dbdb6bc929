package secret_test

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
)

// TestRotation checks that, during a rotation, a node switches to the new secret only once all nodes know it,
// or once the old secret is removed.
func TestRotation(t *testing.T) {
	now := time.Date(2026, 11, 22, 10, 0, 0, 0, time.UTC)
	var use secret.Use
	for _, step := range []struct {
		what  string
		file  secret.Set
		known bool // whether all nodes know the first secret in this node's secret file
		want  secret.Set
	}{
		{"the first start", secret.Set{theirs}, false, secret.Set{theirs}},
		{"a next secret is listed", secret.Set{theirs, ours}, true, secret.Set{theirs, ours}},
		{"the new secret is first, but some nodes lack it", secret.Set{ours, theirs}, false, secret.Set{theirs, ours}},
		{"all nodes have it", secret.Set{ours, theirs}, true, secret.Set{ours, theirs}},
		{"one node loses it again", secret.Set{ours, theirs}, false, secret.Set{ours, theirs}},
		{"the old one is taken out", secret.Set{ours}, false, secret.Set{ours}},
		{"all are replaced at once", secret.Set{theirs}, false, secret.Set{theirs}},
	} {
		now = now.Add(time.Hour)
		use = use.Next(step.file, step.known, now)
		if got := use.Order(step.file); !got.Equal(step.want) {
			t.Errorf("%s: %x, want %x", step.what, got, step.want)
		}
	}
	if at := use.Ended[secret.Fingerprint(ours)]; len(use.Ended) != 1 || !at.Equal(now) {
		t.Errorf("used until: %v", use.Ended)
	}
}

// A node that first starts during a secret rotation uses the secret that the other nodes have known longest.
func TestNewcomerDuringRotation(t *testing.T) {
	if got := (secret.Use{}).Order(secret.Set{ours, theirs}); !got.Equal(secret.Set{theirs, ours}) {
		t.Errorf("%x", got)
	}
}
