//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestSessionExample types the manual's example of a stale read and its cure, followed by some mistakes.
func TestSessionExample(t *testing.T) {
	requirePrograms(t, "bash", "curl", "timeout")
	page, _, _ := strings.Cut(readRepositoryFile(t, "docs/stale-reads.md"), "\n## Estimating stale reads")
	term := newTerminal(t)
	for _, c := range parseCommands(page + `
    grep -q '^s1' ann.session
    starling get chat/missing --session bob.session; grep -q '^s1' bob.session
    echo precious >notes; starling put chat/x y --session notes; test $? = 2 && grep -qx precious notes
`) {
		err := term.check(c)
		if err != nil && strings.Contains(c.text, "$RANDOM") { // on a busy machine, the write can win the race against the read
			clustertest.Poll(func() bool { err = term.check(c); return err == nil })
		}
		if err != nil {
			t.Fatalf("docs/stale-reads.md:%d: %s\n%v", c.line, c.text, err)
		}
	}
}
