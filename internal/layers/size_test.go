package layers

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// size counts the source files of a package and their lines, without tests.
type size struct{ files, lines int }

func (s size) fits(limit size) bool { return s.files <= limit.files && s.lines <= limit.lines }

// sizeLimit returns how large a package may be.
func sizeLimit(folder string) size {
	// The storage package may have more lines, because it is hard to split: it commits the index, the Merkle
	// trees and the journal together.
	if folder == "node/storage" {
		return size{files: 25, lines: 6000}
	}
	if folder == "cmd/starling" { // must stay tiny: the commands are implemented in internal/cli
		return size{files: 1, lines: 50}
	}
	return size{files: 25, lines: 5000}
}

func TestPackageSizes(t *testing.T) {
	for _, folder := range folders(t) {
		name, err := filepath.Rel(root, folder)
		if err != nil {
			t.Fatal(err)
		}
		if got, limit := measure(t, folder), sizeLimit(filepath.ToSlash(name)); !got.fits(limit) {
			t.Errorf("%s has %d source files and %d lines, and may have %d and %d: merge files by subject, or split the package",
				name, got.files, got.lines, limit.files, limit.lines)
		}
	}
}

func measure(t *testing.T, folder string) (s size) {
	t.Helper()
	for _, file := range goFiles(t, folder) {
		if strings.HasSuffix(file, "_test.go") {
			continue
		}
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		s.files++
		s.lines += bytes.Count(text, []byte("\n"))
	}
	return s
}

// The repository's root may contain only the public packages and the main components. Any other package
// belongs under internal, or under the package that uses it.
func TestRootFolders(t *testing.T) {
	allowed := strings.Fields(`antientropy bench chaos client cmd coordinator deploy docs
		hints internal kv merkle node readrepair ring vclock`)
	for _, folder := range folders(t) {
		name, err := filepath.Rel(root, folder)
		if err != nil {
			t.Fatal(err)
		}
		if top, _, _ := strings.Cut(filepath.ToSlash(name), "/"); !slices.Contains(allowed, top) {
			t.Errorf("package %s is outside the root's folders: move it under internal", name)
		}
	}
}
