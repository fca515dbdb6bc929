package docstest

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/fstest"
)

func TestWalkProjectSkipsInstalledPackages(t *testing.T) {
	root := t.TempDir()
	if err := os.CopyFS(root, fstest.MapFS{
		"build/own.md": {}, "ts/package.json": {}, "ts/build/a.js": {}, "ts/node_modules/x/a.go": {},
		"any-name/pyvenv.cfg": {}, "any-name/lib/a.txt": {},
	}); err != nil {
		t.Fatal(err)
	}
	var got []string
	err := WalkProject(root, func(path string) error {
		got = append(got, filepath.Base(path))
		return nil
	})
	if want := []string{"own.md", "package.json"}; err != nil || !slices.Equal(got, want) {
		t.Errorf("visited %v with error %v, want %v", got, err, want)
	}
}
