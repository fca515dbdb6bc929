package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
)

// typeChecker type-checks edited files against the rest of their packages. It takes the dependencies from the build cache,
// and skips the function bodies of unedited files, so one check takes milliseconds.
type typeChecker struct {
	fset     *token.FileSet
	importer types.Importer
	packages map[string]map[string]*ast.File // parsed files without function bodies, by directory and file path from the module's root
}

// newTypeChecker returns a checker for the packages that the bugs edit.
func newTypeChecker(t *testing.T, root string, bugs []plantedBug) *typeChecker {
	t.Helper()
	args := []string{"list", "-export", "-deps", "-json=ImportPath,Export,GoFiles,Match"}
	for _, b := range bugs {
		args = append(args, "./"+path.Dir(b.file))
		for _, e := range b.and {
			args = append(args, "./"+path.Dir(e.file))
		}
	}
	list := exec.CommandContext(t.Context(), "go", args...)
	list.Dir, list.Stderr = root, os.Stderr
	out, err := list.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	c := &typeChecker{fset: token.NewFileSet(), packages: make(map[string]map[string]*ast.File)}
	exports := make(map[string]string)
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
		var p struct {
			ImportPath, Export string
			GoFiles, Match     []string
		}
		if err := decoder.Decode(&p); err != nil { //nolint:musttag // go list uses the Go field names
			t.Fatal(err)
		}
		if exports[p.ImportPath] = p.Export; len(p.Match) > 0 {
			c.parseDeclarations(t, root, path.Clean(p.Match[0]), p.GoFiles)
		}
	}
	c.importer = importer.ForCompiler(c.fset, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	return c
}

func (c *typeChecker) parseDeclarations(t *testing.T, root, dir string, names []string) {
	t.Helper()
	c.packages[dir] = make(map[string]*ast.File)
	for _, name := range names {
		tree, err := parser.ParseFile(c.fset, filepath.Join(root, dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, decl := range tree.Decls {
			if f, ok := decl.(*ast.FuncDecl); ok {
				f.Body = nil
			}
		}
		c.packages[dir][path.Join(dir, name)] = tree
	}
}

// check returns the syntax and type errors in the edited files.
func (c *typeChecker) check(edited map[string][]byte) error {
	packages := make(map[string]map[string]*ast.File)
	for name, source := range edited {
		tree, err := parser.ParseFile(c.fset, name, source, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		dir := path.Dir(name)
		if packages[dir] == nil {
			packages[dir] = maps.Clone(c.packages[dir])
		}
		packages[dir][name] = tree
	}
	var errs []error
	config := types.Config{Importer: c.importer, Error: func(err error) {
		// The unedited files have unused imports and missing bodies, which are soft errors.
		if e, _ := errors.AsType[types.Error](err); !e.Soft || edited[c.fset.Position(e.Pos).Filename] != nil {
			errs = append(errs, err)
		}
	}}
	for dir, files := range packages {
		// the result is only the first error; the Error callback collects all of them in errs
		_, _ = config.Check(dir, c.fset, slices.Collect(maps.Values(files)), nil)
	}
	return errors.Join(errs...)
}

func TestTypeCheckerRejectsStaleEdits(t *testing.T) {
	trials.SkipUnlessSlow(t)
	root := filepath.Join("..", "..", "..")
	bug := plantedBug{file: "vclock/set.go", old: "s.Clock.Merge(t.Clock), Live: mergeLive(s, t)}"}
	checker := newTypeChecker(t, root, []plantedBug{bug})
	for replacement, want := range map[string]string{
		"s.Clock.Merge(t.Clock), Live: renamed(s, t)}": "undefined: renamed",
		"s.Clock}\n\tunused := t":                      "declared and not used",
	} {
		bug.new = replacement
		edited, err := bug.apply(root)
		if err != nil {
			t.Fatal(err)
		}
		if err := checker.check(edited); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want an error with %q", replacement, err, want)
		}
	}
}
