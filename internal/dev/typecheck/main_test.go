//go:build e2e

package main

import (
	"strings"
	"testing"
)

// checkPlatform must report errors for exactly the packages that would fail to cross-compile.
func TestCheckPlatform(t *testing.T) {
	for platform, want := range map[string]string{
		"linux/amd64":   "",
		"linux/arm":     "overflows",
		"windows/amd64": "undefined: syscall.Flock",
	} {
		err := checkPlatform(t.Context(), platform, []string{"./testdata/unportable"})
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", platform, err, want)
		}
	}
}
