//go:build e2e

package badgerengine

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

// The linker matches a go:linkname directive by name and checks no types. If our declaration differs from
// badger's, the callee reads garbage, which may go unnoticed on some processors. So this package may link
// only to methods of badger.DB that have no parameters and no results.
func TestLinknamesMatchBadger(t *testing.T) {
	ours, theirs := readSource(t, "."), readBadgerSource(t)
	directives := regexp.MustCompile(`(?m)^//go:linkname (\S+) (\S+)$`).FindAllStringSubmatch(ours, -1)
	if len(directives) == 0 {
		t.Fatal("found no go:linkname directive: if none is left, delete this test and linkname.s")
	}
	for _, directive := range directives {
		local, target := directive[1], directive[2]
		method, ok := strings.CutPrefix(target, "github.com/dgraph-io/badger/v4.(*DB).")
		if !ok || !strings.Contains(theirs, "\nfunc (db *DB) "+method+"() {\n") {
			t.Errorf("%s is not a method of badger.DB without parameters and results", target)
		}
		if !strings.Contains(ours, "\nfunc "+local+"(db *badger.DB)\n") {
			t.Errorf("%s must take only the database and return nothing", local)
		}
	}
}

// interceptFlatten recognizes the progress of Flatten by these texts. If it missed one of them, badger's
// compactors would be started twice, or a harmless conflict would stop all writes.
func TestFlattenMessagesMatchBadger(t *testing.T) {
	source := readBadgerSource(t)
	_, flatten, _ := strings.Cut(source, "\nfunc (db *DB) Flatten(")
	flatten, _, _ = strings.Cut(flatten, "\n}\n")
	for _, text := range []string{
		"db.stopCompactions()\n\tdefer db.startCompactions()",
		`Infof("` + flattenBeginsPrefix, `Infof("` + flattenEndedPrefix, `Warningf("` + flattenFailedPrefix,
	} {
		if strings.Count(flatten, text) != 1 {
			t.Errorf("Flatten does not contain %q exactly once", text)
		}
	}
	for _, text := range []string{flattenBeginsPrefix, flattenEndedPrefix, flattenFailedPrefix, tablesTakenText} {
		if n := strings.Count(source, `"`+text); n != 1 {
			t.Errorf("badger contains %q %d times, want once", text, n)
		}
	}
}

func readBadgerSource(t *testing.T) string {
	t.Helper()
	dir, err := exec.CommandContext(t.Context(), "go", "list", "-f", "{{.Dir}}", "github.com/dgraph-io/badger/v4").Output()
	if err != nil {
		t.Fatalf("locate badger's source: %v", err)
	}
	return readSource(t, strings.TrimSpace(string(dir)))
}

// readSource returns the concatenated Go files of the package in dir, without its tests.
func readSource(t *testing.T, dir string) string {
	t.Helper()
	paths, err := filesWithSuffix(dir, ".go")
	if err != nil {
		t.Fatal(err)
	}
	var source strings.Builder
	for _, path := range paths {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		source.Write(text)
	}
	return source.String()
}
