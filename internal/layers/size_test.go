package layers

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// size counts the source files of a package and their lines, without tests.
type size struct{ files, lines int }

func (s size) fits(limit size) bool { return s.files <= limit.files && s.lines <= limit.lines }

// sizeLimit returns how large a package may be.
func sizeLimit(folder string) size {
	if folder == "node/storage" { // its index, trees and journal share one commit round
		return size{files: 25, lines: 6000}
	}
	return size{files: 25, lines: 5000}
}

// oversized lists the packages that are still to be split, each with the size that it must not exceed until then.
// The list only shrinks: add no package, and raise no number.
var oversized = map[string]size{
	"kv": {files: 34, lines: 5000},
}

func TestPackageSizes(t *testing.T) {
	sizes := make(map[string]size)
	for _, folder := range folders(t) {
		name, err := filepath.Rel(root, folder)
		if err != nil {
			t.Fatal(err)
		}
		sizes[filepath.ToSlash(name)] = measure(t, folder)
	}
	for name, got := range sizes {
		limit, excepted := oversized[name]
		if !excepted {
			limit = sizeLimit(name)
		}
		if !got.fits(limit) {
			t.Errorf("%s has %d source files and %d lines, and may have %d and %d: merge files by subject, or split the package",
				name, got.files, got.lines, limit.files, limit.lines)
		}
	}
	for name := range oversized {
		if sizes[name].fits(sizeLimit(name)) {
			t.Errorf("%s is within the limits: remove it from the list of oversized packages", name)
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
