package docstest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// recorder collects the failures that Check reports.
type recorder struct {
	testing.TB

	failures string
}

func (r *recorder) Errorf(format string, args ...any) { r.failures += fmt.Sprintf(format, args...) }

// A stale page fails the test until it is updated. An update keeps the parts that were written by hand.
func TestCheck(t *testing.T) {
	page := func(generated string) string {
		return "head\n" + beginMarker + "\n" + generated + "\n\n" + endMarker + "tail\n"
	}
	path := filepath.Join(t.TempDir(), "page.md")
	if err := os.WriteFile(path, []byte(page("same\nold")), 0o600); err != nil {
		t.Fatal(err)
	}
	stale := &recorder{TB: t}
	Check(stale, path, "same\nnew", false)
	if !strings.HasSuffix(stale.failures, "run make docs\nthe page has: old\nthe code has: new") {
		t.Errorf("the failure for a stale page is %q", stale.failures)
	}
	Check(t, path, "same\nnew", true)
	if got, err := os.ReadFile(path); err != nil || string(got) != page("same\nnew") {
		t.Errorf("the updated page is %q, %v", got, err)
	}
	Check(t, path, "same\nnew", false)
}

func TestProse(t *testing.T) {
	for text, want := range map[string]string{
		"With --own or -o json, a read-only run.": "With `--own` or `-o json`, a read-only run.",
		"Set STARLING_TOKEN; * for any.":          "Set `STARLING_TOKEN`; \\* for any.",
		"Use redis-0~slot or s3://a/b.":           "Use `redis-0~slot` or `s3://a/b`.",
		"See docs/runbook.md.":                    "See [runbook.md](../runbook.md).",
	} {
		if got := Prose(text); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestTableOmitsEmptyColumns(t *testing.T) {
	header := []string{"A", "B", "C"}
	got := Table(header, [][]string{{"x|y", "", ""}, {"z", "", "1"}})
	if want := "| A | C |\n|---|---|\n| x\\|y |  |\n| z | 1 |\n\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if empty := Table(header, nil); empty != "" {
		t.Errorf("a table without rows is %q", empty)
	}
}
