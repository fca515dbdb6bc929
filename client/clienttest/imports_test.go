//go:build e2e

package clienttest_test

import (
	"os/exec"
	"strings"
	"testing"
)

// Users' tests import this package, so it must not pull in the disk engine or gossip.
func TestImportsNeitherBadgerNorMemberlist(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), "go", "list", "-deps", ".").Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	for path := range strings.FieldsSeq(string(out)) {
		if strings.HasPrefix(path, "github.com/dgraph-io/") || strings.HasPrefix(path, "github.com/hashicorp/") {
			t.Errorf("clienttest depends on %s", path)
		}
	}
}

func TestImportsNoOpenTelemetry(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), "go", "list", "-deps", ".").Output()
	if err != nil || strings.Contains(string(out), "go.opentelemetry.io/") {
		t.Errorf("client and clienttest must not depend on OpenTelemetry: %v\n%s", err, out)
	}
}
