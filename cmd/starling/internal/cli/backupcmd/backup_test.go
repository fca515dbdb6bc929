package backupcmd

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
)

// The user must be warned when a backup may be incomplete.
func TestWarnAboutUnreachable(t *testing.T) {
	var reported strings.Builder
	warnAboutUnreachable(&reported, &backup.Manifest{})
	if reported.Len() > 0 {
		t.Errorf("warning for a complete backup: %s", reported.String())
	}
	warnAboutUnreachable(&reported, &backup.Manifest{Unreachable: map[string]int{"n2": 3, "n10": 1}})
	if !strings.Contains(reported.String(), "n2, n10") {
		t.Errorf("%q does not name the members in order", reported.String())
	}
}
