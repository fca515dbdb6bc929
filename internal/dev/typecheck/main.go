// Typecheck type-checks packages and their dependencies for another platform:
//
//	go run ./internal/dev/typecheck windows/amd64 ./client/...
//
// A cross build or go vet would find the same errors, but both compile the standard library
// and every dependency first, which takes minutes for each platform.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) < 3 || !strings.Contains(os.Args[1], "/") {
		log.Fatal("usage: typecheck GOOS/GOARCH PACKAGE...")
	}
	if err := checkPlatform(context.Background(), os.Args[1], os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}

// listedPackage holds the fields of go list's output that are needed to type-check a package.
type listedPackage struct {
	ImportPath string
	Dir        string
	GoFiles    []string
	ImportMap  map[string]string // resolves the standard library's vendored imports
	Standard   bool
}

// checkPlatform returns the type errors of the first package that has any.
func checkPlatform(ctx context.Context, platform string, patterns []string) error {
	goos, goarch, _ := strings.Cut(platform, "/")
	args := append([]string{"list", "-deps", "-json"}, patterns...)
	list := exec.CommandContext(ctx, "go", args...) //nolint:gosec // the developer names the packages
	list.Env = append(os.Environ(), "GOOS="+goos, "GOARCH="+goarch, "CGO_ENABLED=0")
	list.Stderr = os.Stderr
	out, err := list.Output()
	if err != nil {
		return fmt.Errorf("%s: go list: %w", platform, err)
	}
	// go list prints each package after its dependencies.
	checked, fset := map[string]*types.Package{"unsafe": types.Unsafe}, token.NewFileSet()
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
		var p listedPackage
		if err := decoder.Decode(&p); err != nil { //nolint:musttag // go list uses the Go field names
			return err
		}
		if checked[p.ImportPath] != nil {
			continue
		}
		checked[p.ImportPath], err = checkPackage(fset, p, importer{checked, p.ImportMap}, goarch)
		if err != nil {
			return fmt.Errorf("%s does not build for %s:\n%w", p.ImportPath, platform, err)
		}
	}
	return nil
}

func checkPackage(fset *token.FileSet, p listedPackage, imports importer, goarch string) (*types.Package, error) {
	files := make([]*ast.File, 0, len(p.GoFiles))
	for _, name := range p.GoFiles {
		file, err := parser.ParseFile(fset, filepath.Join(p.Dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
	var errs []error
	config := types.Config{
		Importer: imports, Sizes: types.SizesFor("gc", goarch), IgnoreFuncBodies: p.Standard,
		Error: func(err error) { errs = append(errs, err) },
	}
	// ignore the returned error, which errs has collected along with all others
	checked, _ := config.Check(p.ImportPath, fset, files, nil)
	return checked, errors.Join(errs...)
}

// importer resolves one package's imports to packages that are already checked.
type importer struct {
	checked map[string]*types.Package
	renamed map[string]string
}

// Import implements [types.Importer].
func (i importer) Import(path string) (*types.Package, error) {
	if renamed, ok := i.renamed[path]; ok {
		path = renamed
	}
	if p := i.checked[path]; p != nil {
		return p, nil
	}
	return nil, fmt.Errorf("go list did not list %s", path)
}
