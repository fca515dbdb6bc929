package docstest

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
)

// WalkProject calls visit for each file of the checkout at root. It leaves out the folders that git, npm and Python create,
// because the project's rules do not apply to their contents.
func WalkProject(root string, visit func(path string) error) error {
	return filepath.WalkDir(root, func(path string, e fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case !e.IsDir():
			return visit(path)
		case isGenerated(path):
			return filepath.SkipDir
		}
		return nil
	})
}

func isGenerated(dir string) bool {
	exists := func(name string) bool {
		_, err := os.Stat(filepath.Join(dir, name))
		return err == nil
	}
	name := filepath.Base(dir)
	isCompiled := (name == "build" || name == "dist") && exists("../package.json")
	return slices.Contains([]string{".git", "node_modules"}, name) || isCompiled || exists("pyvenv.cfg")
}
