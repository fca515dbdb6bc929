//go:build e2e

package main

import (
	"io"
	"strings"
	"testing"
)

// TestRowFailsIfItsTestIsMissing checks that a scorecard row fails if it names a test that does not exist. It
// runs the real go test, because the detection relies on the wording of its output.
func TestRowFailsIfItsTestIsMissing(t *testing.T) {
	for command, want := range map[string]string{
		goTest(".", "TestChoose"):             "reached",
		goTest(".", "TestChoose|TestRenamed"): "TestRenamed did not run",
		goTestMatching(".", "Choose|Verdict"): "reached",
		goTestMatching(".", "Choose|Renamed"): "Renamed did not run",
		"go test ../fuzz -run Renamed":        "matches no test",
		"go test . -count=1 -run Renamed":     "matches no test",
	} {
		res := runRow(t.Context(), row{short: command + " && echo figure: 1"}, false, 0, io.Discard)
		if !strings.Contains(res.formatVerdict(), want) || res.hasFailed() == (want == "reached") {
			t.Errorf("%s: %s, want %q", command, res.formatVerdict(), want)
		}
	}
}
