package main

import (
	"flag"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/docstest"
)

var update = flag.Bool("update", false, "regenerate the list of planted bugs in README.md")

// TestPlantedBugReference checks that README.md lists all planted bugs. It neither compiles nor runs them.
func TestPlantedBugReference(t *testing.T) {
	rows := make(map[string][][]string) // by the package that the bug edits
	for _, b := range bugs() {
		dir := path.Dir(b.file)
		rows[dir] = append(rows[dir], []string{b.name, b.breaks, describeTest(b)})
	}
	var text strings.Builder
	for _, dir := range slices.Sorted(maps.Keys(rows)) {
		text.WriteString("## " + dir + "\n\n")
		text.WriteString(docstest.Table([]string{"bug", "guarantee that it breaks", "test that must catch it"}, rows[dir]))
	}
	docstest.Check(t, "README.md", text.String(), *update)
}

// describeTest names the test that [runBug] runs for b.
func describeTest(b plantedBug) string {
	if b.test != "" {
		return docstest.Code(b.test)
	}
	text := "random plans"
	if b.scene != "" {
		text += ", with the scene " + docstest.Code(b.scene)
	}
	if b.watched {
		text += ", with a watcher"
	}
	return text
}
